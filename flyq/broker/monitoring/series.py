"""Aggregate a metric's samples by partition or by topic."""

from __future__ import annotations

from flyq.telemetry.catalogue import METRICS
from flyq.telemetry.exposition import Snapshot

DROPPED = ("partition", "follower")
"""Labels that series of whole topics do not have."""


class Series:
    """`by_topic`: the partitions of a topic share a series, which tells their largest number (of ages, ratios and
    densities) or their sum."""

    def __init__(self, name: str, by_topic: bool = False) -> None:
        self._metric = METRICS[name]
        self._by_topic = by_topic
        self._numbers: dict[tuple[str, ...], float] = {}
        # no pairs: ten thousand tuples that live at once make the garbage collector look at all that there is
        self._kept = [label not in DROPPED for label in self._metric.labels]

    def add(self, labels: tuple[str, ...], number: float) -> None:
        """The number of one partition, with all labels of the metric."""
        if not self._by_topic:
            self._numbers[labels] = number
            return
        # an empty value is no label
        key = tuple([label if kept else "" for label, kept in zip(labels, self._kept, strict=True)])
        known = self._numbers.get(key)
        if known is None:
            self._numbers[key] = number
        else:
            self._numbers[key] = max(known, number) if self._metric.is_level else known + number

    def snapshot(self) -> Snapshot:
        metric = self._metric
        return Snapshot(metric.name, metric.meaning, metric.kind, metric.labels, self._numbers.items())
