"""Time a sample of a leader's appends until each replica has stored them (B12). Times are in seconds.

Callers check `next_sample_at` and `pending` themselves, so that an append outside the sample costs no call.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterable
from dataclasses import dataclass
from math import inf

from flyq.model.ids import PartitionId

SAMPLE_SECONDS = 0.1
"""The minimum interval between timed appends, over all partitions."""
WINDOW_SECONDS = 10.0
MIN_SAMPLES = 3
LONG_SECONDS = 2.0
"""Fewer samples suffice if all took this long, because waiting producers combine their records into few batches."""
MAX_AGE_SECONDS = 120.0
"""An unfinished sample counts for this long, because producers that wait for a slow broker send nothing new."""


@dataclass(slots=True)
class _Sample:
    partition: PartitionId
    broker: int
    end_offset: int
    started_at: float
    ended_at: float = inf
    """Infinite until the replica has the append, and minus infinity if the leader epoch ended first."""


class AckTimer:
    """The recently timed appends in all partitions that one broker leads."""

    def __init__(self) -> None:
        self.next_sample_at = -inf
        self.pending: dict[PartitionId, dict[int, deque[_Sample]]] = {}
        """The unfinished samples by partition and broker, oldest first."""
        self._samples: deque[_Sample] = deque()

    def start(self, partition: PartitionId, brokers: Iterable[int], end_offset: int, now: float) -> None:
        """Time an append that ends at `end_offset`."""
        self.next_sample_at = now + SAMPLE_SECONDS
        self._expire(now)
        for broker in brokers:
            sample = _Sample(partition, broker, end_offset, now)
            self._samples.append(sample)
            self.pending.setdefault(partition, {}).setdefault(broker, deque()).append(sample)

    def reached(self, partition: PartitionId, broker: int, position: int, now: float) -> None:
        """Record a replica's position (L4). The partition must be in `pending`."""
        by_broker = self.pending[partition]
        samples = by_broker.get(broker)
        if samples is None:
            return
        while samples and samples[0].end_offset <= position:
            samples.popleft().ended_at = now
        if not samples:
            del by_broker[broker]
            if not by_broker:
                del self.pending[partition]

    def keep_only(self, partition: PartitionId, brokers: Iterable[int], now: float) -> None:
        """End the samples of all other replicas, for which writes no longer wait."""
        for broker in self.pending[partition].keys() - brokers:
            self.reached(partition, broker, self.pending[partition][broker][-1].end_offset, now)

    def forget(self, partition: PartitionId) -> None:
        """Discard the unfinished samples of a partition whose leader epoch has ended."""
        for samples in self.pending.pop(partition, {}).values():
            for sample in samples:
                sample.ended_at = -inf

    def delays(self, now: float) -> dict[int, float]:
        """Return the 95th percentile of each broker in the last window. An unfinished sample counts with its age."""
        self._expire(now)
        durations: defaultdict[int, list[float]] = defaultdict(list)
        for sample in self._samples:
            if now - sample.ended_at <= WINDOW_SECONDS:
                durations[sample.broker].append(min(sample.ended_at, now) - sample.started_at)
        # Of several samples, the longest never decides.
        return {
            broker: sorted(values)[min(len(values) * 19 // 20, max(0, len(values) - 2))]
            for broker, values in durations.items()
            if len(values) >= MIN_SAMPLES or min(values) >= LONG_SECONDS
        }

    def _expire(self, now: float) -> None:
        while self._samples:
            sample = self._samples[0]
            if now - sample.ended_at <= WINDOW_SECONDS and now - sample.started_at <= MAX_AGE_SECONDS:
                return
            self._samples.popleft()
            if sample.ended_at == inf:
                self.reached(sample.partition, sample.broker, sample.end_offset, now)
