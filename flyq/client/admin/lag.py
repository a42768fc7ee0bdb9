"""Measures the offsets of many groups together, for `model.reports.lag_rows`. Equal offsets share one measurement."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from math import inf

from msgspec.structs import replace

from flyq.client.cluster.cluster import Cluster
from flyq.client.cluster.leaders import list_offsets
from flyq.client.consumer.lag import measure_lag
from flyq.model.errors import FlyqError, RequestTimedOut
from flyq.model.ids import TopicPartition
from flyq.model.messages.core import AT_EARLIEST, AT_LATEST
from flyq.model.reports.lag_rows import LogRanges, Measured, OffsetKey, OffsetLag

_MAX_CONCURRENT_REQUESTS = 4
_MAX_PROBES = 8
"""How many offsets of one partition are checked for a following record."""


def split_requests(offsets: Iterable[OffsetKey]) -> list[list[OffsetKey]]:
    """Split the distinct offsets into requests, each with at most one offset per partition."""
    requests: list[list[OffsetKey]] = []
    last_index: dict[tuple[int, int], int] = {}
    for key in dict.fromkeys(offsets):
        index = last_index[key[:2]] = last_index.get(key[:2], -1) + 1
        if index == len(requests):
            requests.append([])
        requests[index].append(key)
    return requests


class LagReader:
    """Measures offsets in the topics of `names`, which maps their ids. `seconds` limits each request."""

    def __init__(self, cluster: Cluster, names: Mapping[int, str], seconds: float) -> None:
        self._cluster = cluster
        self._names = names
        self._seconds = seconds

    def partition(self, key: tuple[int, ...]) -> TopicPartition:
        return TopicPartition(self._names[key[0]], key[1])

    def deadline(self) -> float:
        """Return a deadline that gives several requests the time of one."""
        return asyncio.get_running_loop().time() + self._seconds

    async def read(self, offsets: Iterable[OffsetKey], deadline: float = inf) -> Measured:
        """Read the next record of each offset. `deadline` is in event loop time."""
        requests = iter(split_requests(key for key in offsets if key[0] in self._names))
        timed_out = RequestTimedOut(f"not read within {self._seconds:g} s")
        measured: dict[OffsetKey, OffsetLag | FlyqError] = {}

        async def send_requests() -> None:
            for keys in requests:
                seconds = min(self._seconds, deadline - asyncio.get_running_loop().time())
                found = await measure_lag(self._cluster, {self.partition(key): key[2] for key in keys}, timeout=seconds)
                measured.update((key, found.get(self.partition(key), timed_out)) for key in keys)

        await asyncio.gather(*(send_requests() for _ in range(_MAX_CONCURRENT_REQUESTS)))
        return measured

    async def log_ranges(self, keys: Iterable[tuple[int, int]]) -> LogRanges:
        """Look up both ends of each log. Partitions that fail are left out."""
        cluster, seconds, wanted = self._cluster, self._seconds, {self.partition(key): key for key in keys}
        await cluster.refresh({tp.topic for tp in wanted})  # otherwise each topic needs its own request
        starts, ends = await asyncio.gather(
            list_offsets(cluster, dict.fromkeys(wanted, AT_EARLIEST), timeout=seconds),
            list_offsets(cluster, dict.fromkeys(wanted, AT_LATEST), timeout=seconds, read_uncommitted=True),
        )
        return {
            key: (start.offset, end.offset)
            for tp, key in wanted.items()
            if not isinstance(start := starts[tp], FlyqError) and not isinstance(end := ends[tp], FlyqError)
        }

    async def without_markers(
        self, counted: Mapping[OffsetKey, OffsetLag], offsets: Iterable[OffsetKey]
    ) -> dict[OffsetKey, OffsetLag]:
        """Correct the `counted_lags` of offsets that no record follows, without a request for each.

        A record that follows one offset also follows all lower ones, so the search of a partition starts at its highest
        lagging offset, and usually ends there. Offsets that cannot be checked keep their full lag.
        """
        starts, deadline = _first_unread(counted, offsets), self.deadline()
        found: dict[OffsetKey, OffsetLag] = {}
        searched = {key[:2] for key in starts}
        for keys in split_requests(sorted(starts.values(), reverse=True))[:_MAX_PROBES]:
            measured = await self.read((key for key in keys if key[:2] in searched), deadline)
            skipping = {key: lag for key, lag in measured.items() if isinstance(lag, OffsetLag) and _skips(key, lag)}
            searched = {key[:2] for key in skipping}
            found |= skipping
        return _corrected(counted, starts, found)


class LagCache:
    """Keeps the reads of one poll for the next, so that a group's next record is read only once.

    Attributes:
        errors: Why the latest poll could not read from a partition.
        postponed: The offsets that exceeded its limit on reads.
    """

    def __init__(self) -> None:
        self._reads: dict[OffsetKey, OffsetLag] = {}
        self.errors: dict[TopicPartition, FlyqError] = {}
        self.postponed: set[OffsetKey] = set()

    async def with_ages(
        self, reader: LagReader, counted: Mapping[OffsetKey, OffsetLag], offsets: Iterable[OffsetKey], max_reads: int
    ) -> dict[OffsetKey, OffsetLag]:
        """Complete the `counted_lags` of these offsets, in order, and forget all others."""
        starts = _first_unread(counted, offsets)
        self._reads = {
            start: read
            for key, start in starts.items()
            if (read := self._reads.get(start)) is not None and _is_reusable(start, read, counted[key].end)
        }
        missing = [start for start in dict.fromkeys(starts.values()) if start not in self._reads]
        over_limit = set(missing[max_reads:])
        self.errors, self.postponed = {}, {key for key, start in starts.items() if start in over_limit}
        for start, found in (await reader.read(missing[:max_reads], reader.deadline())).items():
            if isinstance(found, FlyqError):
                self.errors.setdefault(reader.partition(start), found)
            else:
                self._reads[start] = found
        return _corrected(counted, starts, self._reads)


def _first_unread(counted: Mapping[OffsetKey, OffsetLag], offsets: Iterable[OffsetKey]) -> dict[OffsetKey, OffsetKey]:
    """Map each offset that has lag to itself, or to the log start if that is higher."""
    lagging = (key for key in dict.fromkeys(offsets) if key in counted and counted[key].lag)
    return {key: (*key[:2], max(key[2], counted[key].start)) for key in lagging}


def _skips(key: OffsetKey, read: OffsetLag) -> bool:
    return read.end - read.lag > key[2]


def _is_reusable(key: OffsetKey, read: OffsetLag, end: int) -> bool:
    if read.undecided or _skips(key, read):
        return read.end - read.lag == end  # nothing was written since, and no transaction is open
    return read.next_timestamp_ms is not None


def _corrected(
    counted: Mapping[OffsetKey, OffsetLag], starts: Mapping[OffsetKey, OffsetKey], reads: Mapping[OffsetKey, OffsetLag]
) -> dict[OffsetKey, OffsetLag]:
    """Apply the reads, but keep the counted ends, so that all groups are compared with the same one."""
    corrected = dict(counted)
    for key, start in starts.items():
        if (read := reads.get(start)) is not None:
            lag = max(0, counted[key].end - max(start[2], read.end - read.lag))
            corrected[key] = replace(counted[key], lag=lag, next_timestamp_ms=read.next_timestamp_ms)
    return corrected
