"""When records arrived in the local logs, from samples of their end offsets. No I/O."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator

from flyq.metadata.image.group_image import PartitionKey

MAX_SAMPLES = 32
"""At intervals of `history.TREND_MS`, they cover twice `GROUP_LATE_SECONDS`."""

_Samples = tuple[tuple[int, ...], tuple[int, ...]]
"""Ascending end offsets, and the last time at which the log had each."""


class Arrivals:
    """`topic_ids` are those that exist at `now_ms`. Any other topic's records arrive later."""

    def __init__(self, topic_ids: Iterable[int], now_ms: int) -> None:
        self._sampled_ms = now_ms
        self._created_after: dict[int, int | None] = dict.fromkeys(topic_ids)
        """The last sample before each topic's creation. It covers a replica that was not yet open at the next one."""
        self._samples: dict[PartitionKey, _Samples] = {}

    def sample(self, ends: Iterable[tuple[PartitionKey, int]], topic_ids: Iterable[int], now_ms: int) -> Iterator[None]:
        """Record these end offsets, and forget other partitions. Yields after each, so that other tasks can run."""
        samples = {}
        for key, end in ends:
            offsets, times = self._samples_of(key)
            lower = bisect_left(offsets, end)  # the log may have been truncated
            samples[key] = (*offsets[:lower], end)[-MAX_SAMPLES:], (*times[:lower], now_ms)[-MAX_SAMPLES:]
            yield
        self._created_after = {topic: self._created_after.get(topic, self._sampled_ms) for topic in topic_ids}
        self._samples, self._sampled_ms = samples, now_ms

    def stored_seconds(self, key: PartitionKey, offset: int, now_ms: int) -> float | None:
        """Return the longest that a record can have been in the log, or None if it precedes every sample."""
        offsets, times = self._samples_of(key)
        index = bisect_right(offsets, offset)
        return max(0, now_ms - times[index - 1]) / 1000 if index else None

    def _samples_of(self, key: PartitionKey) -> _Samples:
        if samples := self._samples.get(key):
            return samples
        after_ms = self._created_after.get(key[0], self._sampled_ms)
        return ((), ()) if after_ms is None else ((0,), (after_ms,))
