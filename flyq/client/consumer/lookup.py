"""Looks up records in a secondary index.

Results are ordered by offset within a partition, and by timestamp across partitions. Each partition is read one page
at a time, up to the end offset that it had at the start of the lookup.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence

import msgspec

from flyq.client.cluster.cluster import Cluster
from flyq.client.cluster.connection import Connection
from flyq.client.cluster.leaders import LeaderRef, raise_first_error, request_leaders
from flyq.client.consumer.decode import check, to_records
from flyq.client.consumer.formats import request_records
from flyq.client.records import ConsumerRecord
from flyq.client.settings import reads_uncommitted
from flyq.model.errors import CorruptBatch, UnknownPartition, UsageError
from flyq.model.ids import TopicPartition
from flyq.model.limits import MAX_LOOKUP_HITS, MAX_LOOKUP_VALUE
from flyq.model.messages.core import READ_COMMITTED
from flyq.model.messages.lookup import (
    DEFAULT_START,
    SEARCH_COMPLETE,
    LookupPartition,
    LookupRequest,
    LookupResponse,
    LookupResult,
)
from flyq.protocol import apis
from flyq.records.header import iter_headers

_MAX_CONCURRENT_PARTITIONS = 8
"""The number of partitions queried concurrently. The limit bounds the memory used by responses in flight."""
_MAX_PAGE_BYTES = 1 << 20


class LookupQuery(msgspec.Struct, frozen=True):
    field: str
    value: bytes
    prefix: bool
    newest_first: bool
    limit: int | None
    start: dict[int, int]
    """The starting offset by partition: inclusive, or an exclusive upper bound with `newest_first`."""
    max_decompressed_bytes: int
    read_uncommitted: bool = False


def build_query(
    field: str,
    value: bytes | str,
    *,
    prefix: bool,
    newest_first: bool,
    limit: int | None,
    start: Mapping[int, int] | None,
    max_decompressed_bytes: int,
    isolation_level: str = READ_COMMITTED,
) -> LookupQuery:
    if not isinstance(value, bytes | str) or not isinstance(field, str):
        raise UsageError("the lookup field must be str, and the value bytes or str")
    data = value.encode() if isinstance(value, str) else value
    if len(data) > MAX_LOOKUP_VALUE:
        raise UsageError(f"the lookup value is {len(data)} bytes; the limit is {MAX_LOOKUP_VALUE}")
    if limit is not None and (type(limit) is not int or limit < 0):
        raise UsageError(f"limit must be a non-negative integer or None, not {limit!r}")
    start_offsets = dict(start or {})
    for partition, offset in start_offsets.items():
        if type(offset) is not int or not 0 <= offset < 2**63:
            raise UsageError(f"start must map partition numbers to offsets; got {offset!r} for {partition!r}")
    if type(max_decompressed_bytes) is not int or max_decompressed_bytes < 1:
        raise UsageError(f"max_decompressed_bytes must be a positive integer, not {max_decompressed_bytes!r}")
    uncommitted = reads_uncommitted(isolation_level)
    return LookupQuery(field, data, prefix, newest_first, limit, start_offsets, max_decompressed_bytes, uncommitted)


class _PartitionMatches:
    """The matching records of one partition, fetched one page at a time."""

    def __init__(self, cluster: Cluster, tp: TopicPartition, query: LookupQuery) -> None:
        self.records: deque[ConsumerRecord] = deque()
        self._cluster = cluster
        self._tp = tp
        self._query = query
        self._start = query.start.get(tp.partition, DEFAULT_START)
        self._end = -1
        self._done = False

    async def fill(self) -> bool:
        """Fetch pages until a record is buffered. Return False if there are no more matches."""
        while not self.records and not self._done:
            result, payload = await self._page()
            if self._end < 0:
                self._end = result.high_watermark
            self.records.extend(self._decoded(result, payload))
            self._start = result.next
            self._done = result.next == SEARCH_COMPLETE or (not self._query.newest_first and result.next >= self._end)
        return bool(self.records)

    def _decoded(self, result: LookupResult, payload: memoryview) -> list[ConsumerRecord]:
        by_offset: dict[int, ConsumerRecord] = {}
        hits = set(result.offsets)
        for position, header in iter_headers(payload):
            batch = payload[position : position + header.size]
            check(batch, header, check_crc=True, max_decompressed=self._query.max_decompressed_bytes)
            records = to_records(self._tp.topic, self._tp.partition, batch, header, 0)
            by_offset.update((record.offset, record) for record in records if record.offset in hits)
        try:
            return [by_offset[offset] for offset in result.offsets if offset < self._end]
        except KeyError as error:
            raise CorruptBatch(f"{self._tp}: the lookup response is missing the record at offset {error}") from None

    async def _page(self) -> tuple[LookupResult, memoryview]:
        query, payloads = self._query, [memoryview(b"")]
        limit = MAX_LOOKUP_HITS if query.limit is None else max(1, min(query.limit, MAX_LOOKUP_HITS))

        async def send_request(connection: Connection, leaders: list[LeaderRef]) -> list[LookupResult]:
            part = LookupPartition(leaders[0].topic_id, self._tp.partition, self._start, leaders[0].leader_epoch)
            request = LookupRequest(
                [part], query.field, query.value, query.prefix, query.newest_first, limit, _MAX_PAGE_BYTES
            )
            request.read_uncommitted = query.read_uncommitted
            response, payload = await request_records(self._cluster, connection, apis.LOOKUP, request, LookupResponse)
            payloads[0] = payload
            return response.partitions

        outcome = await request_leaders(self._cluster, [self._tp], send_request)
        raise_first_error(outcome)
        result = outcome[self._tp]
        assert isinstance(result, LookupResult)
        return result, payloads[0]


async def look_up(
    cluster: Cluster, topic: str, query: LookupQuery, partitions: Iterable[int] | None = None
) -> AsyncIterator[ConsumerRecord]:
    """Yield the matching records, merged by timestamp across partitions.

    Raises `UnknownIndex`, `UnknownTopic`, `UnknownPartition`, `CorruptBatch`, or any error that retries do not resolve.
    """
    count = len((await cluster.topic(topic)).partitions)
    numbers = range(count) if partitions is None else sorted(set(partitions))
    for number in (*numbers, *query.start):
        if not 0 <= number < count:
            raise UnknownPartition(f"topic {topic} has partitions 0 to {count - 1}, not {number}")
    streams = [_PartitionMatches(cluster, TopicPartition(topic, number), query) for number in numbers]
    remaining = query.limit
    empty: Sequence[_PartitionMatches] = streams
    while remaining is None or remaining > 0:
        if empty:
            await _fill(empty)
        streams = [stream for stream in streams if stream.records]
        if not streams:
            return
        if query.newest_first:
            chosen = max(streams, key=lambda stream: stream.records[0].timestamp)
        else:
            chosen = min(streams, key=lambda stream: stream.records[0].timestamp)
        yield chosen.records.popleft()
        empty = () if chosen.records else (chosen,)
        if remaining is not None:
            remaining -= 1


async def _fill(streams: Sequence[_PartitionMatches]) -> None:
    """Fill the streams concurrently. The first error cancels the remaining fetches and is raised."""
    semaphore = asyncio.Semaphore(_MAX_CONCURRENT_PARTITIONS)

    async def fill_stream(stream: _PartitionMatches) -> None:
        async with semaphore:
            await stream.fill()

    try:
        async with asyncio.TaskGroup() as group:
            for stream in streams:
                group.create_task(fill_stream(stream))
    except BaseExceptionGroup as errors:
        raise errors.exceptions[0] from None
