"""Consumer lag in records and seconds.

An unavailable partition gets an error and delays the others by one request at most.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

import msgspec

from flyq.client.cluster.cluster import Cluster
from flyq.client.cluster.connection import Connection
from flyq.client.cluster.leaders import LeaderRef, ask_leaders, first_error
from flyq.client.consumer.decode import check, to_records
from flyq.host.clock import SystemClock
from flyq.model.errors import CorruptBatch, FlyqError, OffsetOutOfRange, UnsupportedCodec
from flyq.model.ids import TopicPartition
from flyq.model.limits import MIB
from flyq.model.messages.core import FetchPartition, FetchRequest, FetchResponse, FetchResult
from flyq.protocol import apis
from flyq.records.header import iter_headers

LAG_TIMEOUT = 30.0

_ANSWER_BYTES = 4 * MIB
_ALL_BYTES = 64 * MIB
"""A call stops after fetching this many bytes. Timestamps require whole batches, so any others stay unknown."""
_LARGEST_INFLATED = 32 * MIB
_ROUNDS = 100


class Lag(msgspec.Struct, frozen=True):
    """The consumer lag of one partition.

    Attributes:
        records: The number of unread offsets. A compacted log may hold fewer records.
        seconds: The age of the next unread record: 0 at the end of the log, None if the record cannot be read.
        position: The offset of the next record to read.
        end: The high watermark.
    """

    records: int
    seconds: float | None
    position: int
    end: int


async def lag_of(cluster: Cluster, positions: Mapping[TopicPartition, int]) -> dict[TopicPartition, Lag]:
    """Return the lag at each position, or raise the first partition's error.

    A position below the log start offset counts as the log start offset.
    """
    found = await measure_lag(cluster, positions, timeout=LAG_TIMEOUT)
    first_error(found)
    now = SystemClock().wall_ms()
    return {tp: _lag(standing, positions[tp], now) for tp, standing in found.items() if isinstance(standing, OffsetLag)}


def _lag(standing: OffsetLag, position: int, now_ms: int) -> Lag:
    seconds = 0.0 if not standing.lag else None
    if standing.lag and standing.waiting_ms is not None:
        seconds = max(0, now_ms - standing.waiting_ms) / 1000
    return Lag(standing.lag, seconds, position, standing.end)


class OffsetLag(msgspec.Struct, frozen=True):
    """The lag of an offset in a partition whose log spans `start` to `end` (exclusive).

    `lag` counts offsets. `waiting_ms` is the timestamp of the first record at or after the offset, or None at the end
    of the log or if it is unknown.
    """

    start: int
    end: int
    lag: int
    waiting_ms: int | None = None


async def measure_lag(
    cluster: Cluster, offsets: Mapping[TopicPartition, int], *, timeout: float, times: bool = True
) -> dict[TopicPartition, OffsetLag | FlyqError]:
    """Return the lag of each offset, or the partition's error.

    An offset below the log start offset counts as the log start offset. `timeout` is in seconds. With `times=False`,
    `waiting_ms` is not looked up.
    """
    look = _LagQuery(cluster, offsets, times)
    deadline = asyncio.get_running_loop().time() + timeout
    left = list(offsets)
    for _ in range(_ROUNDS):
        room = deadline - asyncio.get_running_loop().time()
        if not left or room <= 0:
            break
        look.progress = False
        for tp, result in (await ask_leaders(cluster, left, look.ask, timeout=room)).items():
            if isinstance(result, FlyqError):
                look.failed(tp, result)
        left = [tp for tp in left if look.goes_on(tp)]
        if not look.progress or look.taken >= _ALL_BYTES:
            break
    return look.found


class _LagQuery:
    """The state of one `measure_lag` call. Each round fetches one batch from every unresolved partition."""

    def __init__(self, cluster: Cluster, offsets: Mapping[TopicPartition, int], times: bool) -> None:
        self.found: dict[TopicPartition, OffsetLag | FlyqError] = {}
        self.taken = 0
        self.progress = False
        self._cluster = cluster
        self._times = times
        self._at = dict(offsets)
        self._open = set(offsets)

    def goes_on(self, tp: TopicPartition) -> bool:
        """Whether the partition needs another round."""
        return tp in self._open

    async def ask(self, connection: Connection, led: list[LeaderRef]) -> list[FetchResult]:
        """Fetch from one broker for the partitions that it leads."""
        parts = [FetchPartition(x.topic_id, x.tp.partition, self._at[x.tp], 1, x.leader_epoch) for x in led]
        request = FetchRequest(parts, 0, 1, _ANSWER_BYTES if self._times else 1)
        answer, payload = await self._cluster.request(connection, apis.FETCH, request, FetchResponse)
        self.taken += len(payload)
        at = 0
        for x, result in zip(led, answer.partitions, strict=True):
            if not result.error:
                self._take(x.tp, result, payload[at : at + result.size])
            at += result.size
        return answer.partitions

    def _take(self, tp: TopicPartition, result: FetchResult, data: memoryview) -> None:
        offset, known = self._at[tp], self.found.get(tp)
        if not isinstance(known, OffsetLag):
            lag = max(0, result.high_watermark - offset)
            known = OffsetLag(max(0, result.log_start_offset), result.high_watermark, lag)
            self.progress = True
        if offset >= result.high_watermark or not self._times:
            self._done(tp, known)
            return
        self.found[tp] = known
        if not data:
            return  # the response was full; a later round fetches this partition
        self.progress = True
        waiting, behind = _first(tp, data, offset)
        if waiting is None and behind >= result.high_watermark:  # compaction has removed all the rest
            self._done(tp, msgspec.structs.replace(known, lag=0))
        elif waiting is not None or behind <= offset:
            self._done(tp, msgspec.structs.replace(known, waiting_ms=waiting))
        self._at[tp] = behind

    def failed(self, tp: TopicPartition, error: FlyqError) -> None:
        """Record a partition's error. An out-of-range offset still yields a lag, from the range in the error."""
        details = error.details or {}
        if not isinstance(error, OffsetOutOfRange) or not {"start", "end"} <= set(details):
            self._done(tp, error)
            return
        start, end = int(details["start"]), int(details["end"])
        if self._at[tp] < start:
            self.found[tp] = OffsetLag(start, end, max(0, end - start))
            self._at[tp] = start
            self.progress = True
        else:
            self._done(tp, OffsetLag(start, end, 0))

    def _done(self, tp: TopicPartition, found: OffsetLag | FlyqError) -> None:
        if not isinstance(found, FlyqError) or tp not in self.found:
            self.found[tp] = found
        self._open.discard(tp)


def _first(tp: TopicPartition, data: memoryview, offset: int) -> tuple[int | None, int]:
    """Return the timestamp of the first record at or after `offset`, and the offset from which to keep searching.

    The timestamp is None if these batches have no such record. The offset is unchanged if they cannot be decoded.
    """
    behind = offset
    try:
        for position, header in iter_headers(data):
            batch = data[position : position + header.size]
            check(batch, header, check_crc=True, max_decompressed=_LARGEST_INFLATED)
            for record in to_records(tp.topic, tp.partition, batch, header, offset):
                # Kafka producers may omit the timestamp.
                return (record.timestamp if record.timestamp >= 0 else header.max_timestamp), behind
            behind = max(behind, header.next_offset)
    except (CorruptBatch, UnsupportedCodec):
        return None, offset
    return None, behind
