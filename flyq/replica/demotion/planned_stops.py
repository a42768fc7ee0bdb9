"""A broker that was told to stop first lets a demoted broker take its place in the ISR (B16)."""

from __future__ import annotations

from collections.abc import Set

from flyq.metadata.image.image import MetadataImage, PartitionState


class PlannedStops:
    """The brokers that have announced their stop. An announcement holds until the broker starts again."""

    def __init__(self) -> None:
        self._incarnations: dict[int, int] = {}

    def record(self, broker: int, incarnation: int | None) -> None:
        """Record `DelayReport.stopping`."""
        if incarnation is not None:
            self._incarnations[broker] = incarnation

    def brokers(self, image: MetadataImage) -> frozenset[int]:
        return frozenset(key for key, it in image.brokers.items() if self._incarnations.get(key) == it.incarnation)


def partitions_needing(image: MetadataImage, broker: int) -> list[PartitionState]:
    """Return the partitions that would be below min.insync.replicas without the broker, until a replica rejoins."""
    return [
        state
        for topic in image.topics_by_id.values()
        for state in topic.partitions
        if broker in state.isr and state.under_replicated and len(state.isr) <= image.min_insync(state)
    ]


def awaited_brokers(image: MetadataImage, broker: int, stopping: Set[int], cancelled: Set[int]) -> set[int]:
    """Return the running brokers that a demotion has left outside an ISR in which they must replace `broker`.

    Args:
        image: The current metadata.
        broker: The broker that is about to stop.
        stopping: The brokers that have announced their stop, and so cannot replace it.
        cancelled: The brokers whose demotion was recently cancelled. They may not have rejoined every ISR yet.
    """
    left_out_by_demotion = image.demoted | cancelled
    unable_to_replace = image.fenced | image.impaired | stopping
    candidates = left_out_by_demotion - unable_to_replace
    awaited: set[int] = set()
    if candidates:  # usually there is none, and the partitions need no scan
        for state in partitions_needing(image, broker):
            awaited |= candidates.intersection(state.original).difference(state.isr)
    return awaited
