"""When records arrived in the local logs, from samples of their end offsets. No I/O."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Container, Iterable, Iterator

from flyq.metadata.image.group_image import PartitionKey

MAX_SAMPLES = 32
"""At intervals of `history.TREND_MS`, they cover twice `GROUP_LATE_SECONDS`."""

_Samples = tuple[tuple[int, ...], tuple[int, ...]]
"""Ascending end offsets, and the last time at which the log had each."""


class Arrivals:
    """`topic_ids` are those that exist at `now_ms`. Any other topic's records arrive later."""

    def __init__(self, topic_ids: Container[int], now_ms: int) -> None:
        self._topic_ids, self._sampled_ms = topic_ids, now_ms
        self._samples: dict[PartitionKey, _Samples] = {}

    def sample(
        self, ends: Iterable[tuple[PartitionKey, int]], topic_ids: Container[int], now_ms: int
    ) -> Iterator[None]:
        """Record these end offsets, and forget other partitions. Yields after each, so that other tasks can run."""
        samples = {}
        for key, end in ends:
            offsets, times = self._samples_of(key)
            lower = bisect_left(offsets, end)  # the log may have been truncated
            samples[key] = (*offsets[:lower], end)[-MAX_SAMPLES:], (*times[:lower], now_ms)[-MAX_SAMPLES:]
            yield
        self._samples, self._topic_ids, self._sampled_ms = samples, topic_ids, now_ms

    def stored_seconds(self, key: PartitionKey, offset: int, now_ms: int) -> float | None:
        """Return the longest that a record can have been in the log, or None if it precedes every sample."""
        offsets, times = self._samples_of(key)
        index = bisect_right(offsets, offset)
        return max(0, now_ms - times[index - 1]) / 1000 if index else None

    def _samples_of(self, key: PartitionKey) -> _Samples:
        return self._samples.get(key) or (((), ()) if key[0] in self._topic_ids else ((0,), (self._sampled_ms,)))
