"""Aggregate a metric's samples by partition or by topic."""

from __future__ import annotations

from flyq.telemetry.catalogue import METRICS
from flyq.telemetry.exposition import Snapshot

DROPPED = ("partition", "follower")
"""The labels that are omitted from per-topic series."""


class Series:
    """The samples of one metric.

    With `by_topic`, a topic's partitions share one series. Ages, ratios and densities take the maximum; the rest, the
    sum.
    """

    def __init__(self, name: str, by_topic: bool = False) -> None:
        self._metric = METRICS[name]
        self._by_topic = by_topic
        self._numbers: dict[tuple[str, ...], float] = {}
        # `_numbers` is not a list of pairs, because thousands of live tuples would trigger a full garbage collection.
        self._kept = [label not in DROPPED for label in self._metric.labels]

    def add(self, labels: tuple[str, ...], number: float) -> None:
        """Add one partition's value. `labels` must have a value for every label of the metric."""
        if not self._by_topic:
            self._numbers[labels] = number
            return
        # An empty label value is equivalent to an absent label.
        key = tuple([label if kept else "" for label, kept in zip(labels, self._kept, strict=True)])
        known = self._numbers.get(key)
        if known is None:
            self._numbers[key] = number
        else:
            self._numbers[key] = max(known, number) if self._metric.is_level else known + number

    def snapshot(self) -> Snapshot:
        metric = self._metric
        return Snapshot(metric.name, metric.meaning, metric.kind, metric.labels, self._numbers.items())
