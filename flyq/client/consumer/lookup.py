"""Looks up records in a secondary index.

Results are ordered by offset within a partition, and by timestamp across partitions. Each partition is read one page
at a time, up to the end offset that it had at the start of the lookup.
"""

from __future__ import annotations

import logging
from bisect import bisect_left
from collections import deque
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from operator import attrgetter

import msgspec

from flyq.client.cluster.cluster import Cluster
from flyq.client.cluster.connection import Connection
from flyq.client.cluster.leaders import LeaderRef, raise_first_error, request_leaders
from flyq.client.consumer.decode import read_run
from flyq.client.consumer.formats import request_records
from flyq.client.consumer.merge import Stream, merged
from flyq.client.records import ConsumerRecord
from flyq.client.settings import ConsumerSettings, reads_uncommitted
from flyq.model.errors import CorruptBatch, UnknownPartition, UsageError
from flyq.model.ids import TopicPartition
from flyq.model.limits import MAX_LOOKUP_HITS, MAX_LOOKUP_PARTITIONS, MAX_LOOKUP_VALUE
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

_MIN_WIDTH = 16
"""The number of partitions that a round may ask for, however few the last one has searched."""
_MAX_PAGE_BYTES = 1 << 20

log = logging.getLogger("flyq.client.lookup")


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


class _PartitionMatches(Stream):
    """The matching records of one partition, fetched one page at a time."""

    def __init__(self, tp: TopicPartition, query: LookupQuery, settings: ConsumerSettings) -> None:
        super().__init__(tp)
        self.start = query.start.get(tp.partition, DEFAULT_START)
        self._newest_first = query.newest_first
        self._settings = settings
        self._end = -1
        self.omission = ""
        """Describes records that the broker has passed without decoding them."""

    def accept(self, result: LookupResult, payload: memoryview) -> None:
        """Take the next page. Raises `CorruptBatch`."""
        if self._end < 0:
            self._end = result.high_watermark
        self.put(iter(self._records_at([offset for offset in result.offsets if offset < self._end], payload)))
        if (undecoded := result.undecoded) is not None and undecoded.records:
            count = f"at least {undecoded.records} of {self.tp}"
            self.omission = f"{count} cannot be decoded, such as offset {undecoded.offset}: {undecoded.reason}"
        self.start = result.next
        self.is_complete = result.next == SEARCH_COMPLETE or (not self._newest_first and result.next >= self._end)

    def _records_at(self, offsets: list[int], payload: memoryview) -> list[ConsumerRecord]:
        """Decode only the matches. The batches are in the order of `offsets`."""
        found: list[ConsumerRecord] = []
        for position, header in iter_headers(payload):
            records, _, _ = read_run(self.tp, payload[position : position + header.size], 0, 1, self._settings)
            for offset in offsets[len(found) :]:
                index = bisect_left(records, offset, key=attrgetter("offset"))
                if index == len(records) or (record := records[index]).offset != offset:
                    break
                found.append(record)
        if len(found) < len(offsets):
            raise CorruptBatch(f"{self.tp}: the lookup response is missing the record at offset {offsets[len(found)]}")
        return found


class _AnyValue(Stream):
    """The records of one partition that match any of several values, in the order of their offsets."""

    def __init__(self, parts: Sequence[_PartitionMatches], *, newest_first: bool) -> None:
        super().__init__(parts[0].tp)
        self.parts = parts
        self._first = max if newest_first else min

    def advance(self) -> None:
        """Take the next record from the parts, none of which may need a fetch."""
        heads = [part.head for part in self.parts if part.head is not None]
        self.head = self._first(heads, key=attrgetter("offset"), default=None)
        for part in self.parts:
            if part.head is not None and self.head is not None and part.head.offset == self.head.offset:
                part.head = next(part.rest, None)


async def look_up(
    cluster: Cluster,
    topic: str,
    query: LookupQuery,
    partitions: Iterable[int] | None = None,
    other_values: Sequence[bytes] = (),
) -> AsyncIterator[ConsumerRecord]:
    """Yield the records that match the query's value or one of the others, merged by timestamp across partitions.

    Raises `UnknownIndex`, `UnknownTopic`, `UnknownPartition`, `CorruptBatch`, or any error that retries do not resolve.
    """
    count = len((await cluster.topic(topic)).partitions)
    numbers = range(count) if partitions is None else sorted(set(partitions))
    for number in (*numbers, *query.start):
        if not 0 <= number < count:
            raise UnknownPartition(f"topic {topic} has partitions 0 to {count - 1}, not {number}")
    settings = ConsumerSettings(max_decompressed_bytes=query.max_decompressed_bytes)
    queries = [query, *(msgspec.structs.replace(query, value=value) for value in other_values)]
    parts = [[_PartitionMatches(TopicPartition(topic, number), it, settings) for it in queries] for number in numbers]
    has_warned = False

    async def fill(waiting: Sequence[_PartitionMatches], query: LookupQuery = query) -> None:
        nonlocal has_warned
        await _fill(cluster, query, waiting)
        # Warn now, because the caller may never reach the end.
        if not has_warned and (omission := next((it.omission for it in waiting if it.omission), "")):
            has_warned = True
            log.warning("the lookup by %s may miss records: %s", query.field, omission)

    async def fill_any(waiting: Sequence[_AnyValue]) -> None:
        for index, each in enumerate(queries):
            await fill([stream.parts[index] for stream in waiting], each)
        for stream in waiting:
            stream.advance()

    if other_values:
        streams = [_AnyValue(each, newest_first=query.newest_first) for each in parts]
        records = merged(streams, fill_any, query.limit, newest_first=query.newest_first)
    else:
        records = merged([each[0] for each in parts], fill, query.limit, newest_first=query.newest_first)
    async for record in records:
        yield record


async def _fill(cluster: Cluster, query: LookupQuery, streams: Sequence[_PartitionMatches]) -> None:
    """Fetch pages until each stream has a record or is complete."""
    waiting, width = deque(stream for stream in streams if stream.needs_fetch), MAX_LOOKUP_PARTITIONS
    while waiting:
        group = [waiting.popleft() for _ in range(min(width, len(waiting)))]
        searched = await _fetch_pages(cluster, query, {stream.tp: stream for stream in group})
        waiting.extend(stream for stream in group if stream.needs_fetch)
        # Asking for all partitions again after each full response would take quadratic time.
        width = min(max(2 * searched, _MIN_WIDTH), MAX_LOOKUP_PARTITIONS)


async def _fetch_pages(cluster: Cluster, query: LookupQuery, streams: dict[TopicPartition, _PartitionMatches]) -> int:
    """Ask each leader for the next page of its partitions. Return how many partitions were searched."""
    limit = MAX_LOOKUP_HITS if query.limit is None else max(1, min(query.limit, MAX_LOOKUP_HITS))
    pages: dict[TopicPartition, tuple[LookupResult, memoryview]] = {}

    async def send_request(connection: Connection, leaders: list[LeaderRef]) -> list[LookupResult]:
        parts = [
            LookupPartition(ref.topic_id, ref.tp.partition, streams[ref.tp].start, ref.leader_epoch) for ref in leaders
        ]
        request = LookupRequest(
            parts, query.field, query.value, query.prefix, query.newest_first, limit, _MAX_PAGE_BYTES
        )
        request.read_uncommitted = query.read_uncommitted
        response, payloads = await request_records(cluster, connection, apis.LOOKUP, request, LookupResponse)
        for ref, result, payload in zip(leaders, response.partitions, payloads, strict=True):
            if not result.error and not result.deferred:
                pages[ref.tp] = result, payload
        return response.partitions

    raise_first_error(await request_leaders(cluster, streams, send_request))
    for tp, page in pages.items():
        streams[tp].accept(*page)
    return len(pages)
