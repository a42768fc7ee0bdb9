"""Consumer lag in records and seconds.

The result for an unavailable partition is an error. Such a partition delays the others by at most one request.

Lag counts up to the high watermark, so it includes records that an open transaction keeps unreadable. If only empty
batches, transaction markers and aborted batches remain, they are not counted, because many clients never commit past
them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

import msgspec

from flyq.client.cluster.cluster import Cluster
from flyq.client.cluster.connection import Connection
from flyq.client.cluster.leaders import LeaderRef, list_offsets, raise_first_error, request_leaders
from flyq.client.consumer.decode import check, to_records
from flyq.host.clock import SystemClock
from flyq.model.errors import CorruptBatch, CorruptLog, FlyqError, OffsetOutOfRange, UnsupportedCodec
from flyq.model.ids import TopicPartition
from flyq.model.limits import MIB
from flyq.model.messages.core import AT_EARLIEST, AT_LATEST, FetchPartition, FetchRequest, FetchResponse, FetchResult
from flyq.model.messages.history import JobCounts
from flyq.model.reports.group_lag import LagSearch, lag_seconds
from flyq.model.reports.lag_rows import OffsetLag as OffsetLag
from flyq.protocol import apis
from flyq.records.header import iter_headers

LAG_TIMEOUT = 30.0

_MAX_RESPONSE_BYTES = 4 * MIB
_MAX_TOTAL_BYTES = 64 * MIB
"""`measure_lag` stops after fetching this many bytes. Timestamps that have not been found by then stay unknown."""
_MAX_DECOMPRESSED_BYTES = 32 * MIB
_MAX_STEPS = 100


class Lag(msgspec.Struct, frozen=True):
    """The consumer lag of one partition.

    Attributes:
        records: The number of unread offsets. A log with compaction or transactions may hold fewer records.
        seconds: The age of the next unread record: 0 at the end of the log, None if the record cannot be read.
        position: The offset of the next record to read.
        end: The high watermark.
        jobs: For a queue, the numbers of `waiting`, `running`, `retrying` and `dead` jobs, and whether it is
            `at_limit`. `records` is then their sum, and `seconds` and `position` refer to the oldest of them.
    """

    records: int
    seconds: float | None
    position: int
    end: int
    jobs: JobCounts | None = None


async def lag_of(
    cluster: Cluster, positions: Mapping[TopicPartition, int], *, read_uncommitted: bool = False
) -> dict[TopicPartition, Lag]:
    """Return the lag at each position, or raise the error of the first partition that failed.

    A position below the log start offset counts as the log start offset.
    """
    results = await measure_lag(cluster, positions, timeout=LAG_TIMEOUT, read_uncommitted=read_uncommitted)
    raise_first_error(results)
    now = SystemClock().wall_ms()
    return {
        tp: _lag(measured, positions[tp], now) for tp, measured in results.items() if isinstance(measured, OffsetLag)
    }


def _lag(measured: OffsetLag, position: int, now_ms: int) -> Lag:
    return Lag(measured.lag, lag_seconds(measured.lag, measured.next_timestamp_ms, now_ms), position, measured.end)


async def measure_lag(
    cluster: Cluster,
    offsets: Mapping[TopicPartition, int],
    *,
    timeout: float,
    times: bool = True,
    read_uncommitted: bool = False,
) -> dict[TopicPartition, OffsetLag | FlyqError]:
    """Return the lag of each offset, or the partition's error.

    An offset below the log start offset counts as the log start offset. `timeout` is in seconds. With `times=False`,
    `next_timestamp_ms` is not looked up.
    """
    deadline = asyncio.get_running_loop().time() + timeout
    searches = {tp: LagSearch(offset, read_uncommitted=read_uncommitted) for tp, offset in offsets.items()}
    results: dict[TopicPartition, OffsetLag | FlyqError] = {}
    for uncommitted in (False, True):  # a request has one isolation level
        query = _LagQuery(cluster, searches, times, uncommitted)
        await query.run(deadline)
        results.update(query.errors)
    damage = {tp: error for tp, error in results.items() if isinstance(error, CorruptLog | CorruptBatch)}
    if uncounted := {tp: searches[tp] for tp in damage if searches[tp].lag is None}:
        await _count_without_reading(cluster, uncounted, timeout)
    for tp, search in searches.items():
        if search.lag is not None:
            results[tp] = OffsetLag(
                search.start, search.end, search.lag, search.timestamp_ms, search.undecided, damage.get(tp)
            )
    return results


async def _count_without_reading(
    cluster: Cluster, searches: Mapping[TopicPartition, LagSearch], timeout: float
) -> None:
    starts = await list_offsets(cluster, dict.fromkeys(searches, AT_EARLIEST), timeout=timeout / 2)
    ends = await list_offsets(cluster, dict.fromkeys(searches, AT_LATEST), timeout=timeout / 2, read_uncommitted=True)
    for tp, search in searches.items():
        start, end = starts[tp], ends[tp]
        if not isinstance(start, FlyqError) and not isinstance(end, FlyqError):
            search.unreadable(start.offset, end.offset)


class _LagQuery:
    """Runs the searches of one isolation level. Each step fetches one batch for every unfinished search."""

    def __init__(
        self, cluster: Cluster, searches: Mapping[TopicPartition, LagSearch], times: bool, read_uncommitted: bool
    ) -> None:
        self.errors: dict[TopicPartition, FlyqError] = {}
        self.fetched_bytes = 0
        self.progress = False
        self._cluster = cluster
        self._searches = searches
        self._with_timestamps = times
        self._read_uncommitted = read_uncommitted

    async def run(self, deadline: float) -> None:
        """Advance the searches as far as possible until `deadline`, in event loop time."""
        for _ in range(_MAX_STEPS):
            remaining = [
                tp
                for tp, search in self._searches.items()
                if not search.done and search.read_uncommitted == self._read_uncommitted
            ]
            time_left = deadline - asyncio.get_running_loop().time()
            if not remaining or time_left <= 0:
                break
            self.progress = False
            outcome = await request_leaders(self._cluster, remaining, self.send_request, timeout=time_left)
            for tp, result in outcome.items():
                if isinstance(result, FlyqError):
                    self.failed(tp, result)
            if not self.progress or self.fetched_bytes >= _MAX_TOTAL_BYTES:
                break

    async def send_request(self, connection: Connection, leaders: list[LeaderRef]) -> list[FetchResult]:
        """Fetch from one broker for the partitions that it leads."""
        # A size limit of 1 byte returns at most one batch, and the request does not wait for new records.
        parts = [
            FetchPartition(
                leader.topic_id, leader.tp.partition, self._searches[leader.tp].offset, 1, leader.leader_epoch
            )
            for leader in leaders
        ]
        request = FetchRequest(parts, 0, 1, _MAX_RESPONSE_BYTES if self._with_timestamps else 1, monitoring=True)
        request.read_uncommitted = self._read_uncommitted
        response, payload = await self._cluster.request(connection, apis.FETCH, request, FetchResponse)
        self.fetched_bytes += len(payload)
        position = 0
        for leader, result in zip(leaders, response.partitions, strict=True):
            if not result.error:
                self._apply_result(leader.tp, result, payload[position : position + result.size])
            position += result.size
        return response.partitions

    def _apply_result(self, tp: TopicPartition, result: FetchResult, data: memoryview) -> None:
        search = self._searches[tp]
        self.progress |= search.lag is None or bool(data)  # without data, the response may have been full
        search.fetched(result)
        if not self._with_timestamps:
            search.done = True
            return
        try:
            search.searched(result, *_first_timestamp(tp, data, search.offset))
        except (CorruptBatch, UnsupportedCodec):
            search.done = True

    def failed(self, tp: TopicPartition, error: FlyqError) -> None:
        """Record a partition's error. An out-of-range offset still yields a lag, from the range in the error."""
        search, details = self._searches[tp], error.details or {}
        if isinstance(error, OffsetOutOfRange) and {"start", "end"} <= set(details):
            search.out_of_range(int(details["start"]), int(details["end"]))
            self.progress |= not search.done
        else:
            self.errors[tp], search.done = error, True


def _first_timestamp(tp: TopicPartition, data: memoryview, offset: int) -> tuple[int | None, int]:
    """Return the timestamp of the first record at or after `offset`, and the offset from which to keep searching.

    The timestamp is None if these batches have no such record. Unlike the broker's `first_timestamp`, this never
    waits for a memory budget. Raises `CorruptBatch`, `UnsupportedCodec`.
    """
    next_offset = offset
    for position, header in iter_headers(data):
        batch = data[position : position + header.size]
        check(batch, header, check_crc=True, max_decompressed=_MAX_DECOMPRESSED_BYTES)
        for record in to_records(tp.topic, tp.partition, batch, header, offset):
            # Kafka producers may omit the timestamp.
            return (record.timestamp if record.timestamp >= 0 else header.max_timestamp), next_offset
        next_offset = max(next_offset, header.next_offset)
    return None, next_offset
