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


def awaited_brokers(image: MetadataImage, broker: int, stopping: Set[int], returned: Set[int]) -> set[int]:
    """Return the running brokers that a demotion has left outside an ISR in which they must replace `broker`."""
    candidates = (image.demoted | returned) - image.fenced - image.impaired - stopping
    needing = partitions_needing(image, broker) if candidates else []
    return {other for state in needing for other in candidates.intersection(state.original) if other not in state.isr}
