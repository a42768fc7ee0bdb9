"""When records arrived in the local logs, from samples of their end offsets. No I/O."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Mapping

from flyq.metadata.image.group_image import PartitionKey

MAX_SAMPLES = 32
"""At intervals of `history.TREND_MS`, they cover twice `GROUP_LATE_SECONDS`."""

_Samples = tuple[tuple[int, ...], tuple[int, ...], tuple[int, ...]]
"""Ascending end offsets, the first time at which the log had reached each, and the last time at which it had each."""


class Arrivals:
    """`partitions` has the partition count of each topic id at `now_ms`. Any other partition's records arrive later."""

    def __init__(self, partitions: Mapping[int, int], now_ms: int) -> None:
        self._sampled_ms = now_ms
        self._partitions = partitions
        self._added: dict[int, tuple[int, int]] = {}
        """The first of each topic's newest partitions, and the last sample before their creation.

        It covers a replica that was not yet open at the next sample.
        """
        self._samples: dict[PartitionKey, _Samples] = {}

    def sample(
        self, ends: Iterable[tuple[PartitionKey, int]], partitions: Mapping[int, int], now_ms: int
    ) -> Iterator[None]:
        """Record these end offsets, and forget other partitions. Yields after each, so that other tasks can run."""
        samples = {}
        for key, end in ends:
            offsets, firsts, lasts = self._samples_of(key)
            lower = bisect_left(offsets, end)  # the log may have been truncated
            first_ms = firsts[lower] if offsets[lower:] == (end,) else now_ms
            samples[key] = (
                (*offsets[:lower], end)[-MAX_SAMPLES:],
                (*firsts[:lower], first_ms)[-MAX_SAMPLES:],
                (*lasts[:lower], now_ms)[-MAX_SAMPLES:],
            )
            yield
        self._added = {topic: added for topic, added in self._added.items() if topic in partitions}
        for topic, count in partitions.items():
            if count > (known := self._partitions.get(topic, 0)):
                self._added[topic] = known, self._sampled_ms
        self._samples, self._partitions, self._sampled_ms = samples, partitions, now_ms

    def most_seconds(self, key: PartitionKey, offset: int, now_ms: int) -> float | None:
        """Return the longest that a record can have been in the log, or None if it precedes every sample."""
        offsets, _, lasts = self._samples_of(key)
        index = bisect_right(offsets, offset)
        return max(0, now_ms - lasts[index - 1]) / 1000 if index else None

    def least_seconds(self, key: PartitionKey, offset: int, now_ms: int) -> float:
        """Return how long a record is known to have been in the log."""
        offsets, firsts, _ = self._samples_of(key)
        index = bisect_right(offsets, offset)
        return max(0, now_ms - firsts[index]) / 1000 if index < len(offsets) else 0.0

    def first_after(self, key: PartitionKey, time_ms: int) -> int | None:
        """Return the first offset from which records are known to have arrived after a time, if there is one."""
        offsets, _, lasts = self._samples_of(key)
        return next((offset for offset, last_ms in zip(offsets, lasts, strict=True) if last_ms >= time_ms), None)

    def _samples_of(self, key: PartitionKey) -> _Samples:
        if samples := self._samples.get(key):
            return samples
        if key[1] >= self._partitions.get(key[0], 0):
            return (0,), (self._sampled_ms,), (self._sampled_ms,)
        added = self._added.get(key[0])
        return ((), (), ()) if added is None or key[1] < added[0] else ((0,), (added[1],), (added[1],))
