"""Aggregate a metric's samples by partition or by topic."""

from __future__ import annotations

from flyq.telemetry.catalogue import METRICS
from flyq.telemetry.exposition import Snapshot

PER_PARTITION_LABELS = ("partition", "follower")
"""The labels that are omitted from per-topic series."""


class Series:
    """The samples of one metric.

    With `by_topic`, a topic's partitions share one series. Its value is the maximum if the metric has
    `aggregates_by_max` set (ages and ratios, for example), and otherwise the sum.
    """

    def __init__(self, name: str, by_topic: bool = False) -> None:
        self._metric = METRICS[name]
        self._by_topic = by_topic
        # Not a list of (labels, value) pairs: thousands of extra tuples would trigger a full garbage collection.
        self._values: dict[tuple[str, ...], float] = {}
        self._keep_label = [label not in PER_PARTITION_LABELS for label in self._metric.labels]

    def add(self, labels: tuple[str, ...], value: float) -> None:
        """Add one partition's value. `labels` must have a value for every label of the metric."""
        if not self._by_topic:
            self._values[labels] = value
            return
        # An empty label value is equivalent to an absent label.
        key = tuple([label if kept else "" for label, kept in zip(labels, self._keep_label, strict=True)])
        current = self._values.get(key)
        if current is None:
            self._values[key] = value
        else:
            self._values[key] = max(current, value) if self._metric.aggregates_by_max else current + value

    def snapshot(self) -> Snapshot:
        metric = self._metric
        return Snapshot(metric.name, metric.meaning, metric.kind, metric.labels, self._values.items())
