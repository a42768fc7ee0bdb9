"""`GET /v1/topics/{name}/lookup`: paginated secondary index lookups, merged by timestamp."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Mapping, Sequence
from functools import partial
from itertools import chain
from typing import Any

from aiohttp import web
from msgspec.structs import replace

from flyq.gateway.dispatcher import RequestDispatcher, reads_uncommitted
from flyq.gateway.query import flag, hex_bytes
from flyq.gateway.responses import json_response
from flyq.gateway.rest.browsing import format_record, json_size
from flyq.gateway.rest.decoding import Decoding, Schemas, run_decoding
from flyq.gateway.rest.held_back import held_back
from flyq.gateway.rest.lookup_merge import FROM_THE_END, Doubt, LookupMerge, Match, Search
from flyq.gateway.rest.selection import MAX_PAGE_PARTITIONS, Selection
from flyq.gateway.rest.unavailable import Unavailable
from flyq.gateway.upgrade import peer_of
from flyq.host.concurrency.client_queue import ClientQueue
from flyq.host.filesystem import Buffer
from flyq.model.errors import CorruptBatch, InvalidRequest, NotAvailable
from flyq.model.index_fields import KEY
from flyq.model.limits import MAX_BATCH_BYTES, MAX_LOOKUP_HITS, MAX_LOOKUP_VALUE, MIB
from flyq.model.messages.core import TopicInfo
from flyq.model.messages.lookup import (
    DEFAULT_START,
    LookupPartition,
    LookupRequest,
    LookupResult,
)
from flyq.protocol import apis
from flyq.records.decoding.slices import full_bytes, open_slices
from flyq.records.header import ALL_FORMATS, iter_headers
from flyq.records.message import StoredRecord
from flyq.registry.catalog import BrokerCatalog
from flyq.registry.writing import searched_keys

_PAGE_SECONDS = 2.0
"""After this time, a partial page is returned with a cursor."""
_PAGE_BYTES = 8 * MIB
"""The size limit of a page's JSON, which its last record may exceed. About as much may wait to be merged."""
_TRUNCATED_FIELD_BYTES = MIB
"""If a record from a compressed batch would alone exceed a page, its fields are truncated to this size."""
_CONTROL_CHARACTERS = bytes(range(32))
_MAX_CONCURRENT_LOOKUPS = 4
_LIMIT_GROWTH = 4
_CURSOR_MARK = "t"
"""A broker of the previous release, which searches one partition after another, has other cursors."""


class RestLookup:
    """Handles index lookups."""

    def __init__(self, dispatch: RequestDispatcher, schemas: Schemas) -> None:
        self._schemas = schemas
        self._dispatch = dispatch
        self._queue = ClientQueue("lookups over HTTP", _MAX_CONCURRENT_LOOKUPS)

    def routes(self) -> list[web.RouteDef]:
        return [web.get("/v1/topics/{name}/lookup", self.find)]

    async def find(self, request: web.Request) -> web.Response:
        """Return a page of matches.

        Query: `field`, `value`, `value_hex`, `prefix=1`, `order=newest|oldest`, `limit`, `partition=N,N`, `cursor`,
        `isolation_level`, `raw=1` and `partial=1`, which lists the partitions that cannot be searched in `unavailable`,
        and those that were searched only up to an open transaction in `held_back`.
        """
        query = request.query
        topic = await self._dispatch.topic(request)
        template, count = _parse_query(query), len(topic.partitions)
        template.read_uncommitted = reads_uncommitted(request)
        cursor = query.get("cursor", "")
        if cursor and not cursor.startswith(_CURSOR_MARK):
            raise InvalidRequest("`cursor` must come from the previous response")
        selection = Selection.of({"cursor": cursor[1:], "partition": query.get("partition", "")}, topic.name, count, 0)
        values = await self._values(request, topic.name, template)
        page = _Page(self._dispatch, self._queue, request, topic, template, self._schemas)
        searched: list[int] = []
        while True:
            positions = await page.fill(selection, values)
            searched += selection.partitions
            is_complete = not positions and selection.next_partition in (None, count)
            cursor = "" if is_complete else selection.cursor(positions, finished=not positions)
            if is_complete or positions or page.is_full or page.is_late:
                break
            selection = Selection.of({"cursor": cursor}, topic.name, count, 0)
        if page.decoding is not None:
            page.decoding.name_schemas(page.records, topic.name)
        document = {"records": page.records, "cursor": cursor and _CURSOR_MARK + cursor}
        document |= page.unavailable.fields(partition_count=count)
        if flag(query, "partial") and not template.read_uncommitted:
            available = (it for it in searched if it not in page.unavailable)
            document |= await held_back(self._dispatch, request, topic.topic_id, available)
        return json_response(document)

    async def _values(self, request: web.Request, topic: str, query: LookupRequest) -> list[bytes]:
        """Return the bytes to look up. A key has other bytes in each version of its subject."""
        binary, decoder = hex_bytes(request.query, "value_hex"), self._schemas.decoder
        values = [query.value] if binary is None else [query.value, binary]
        is_text = "value" in request.query and not flag(request.query, "raw")
        if query.field.strip() == KEY and is_text and (query.value or not query.prefix):
            await decoder.update_subjects()
            catalog = BrokerCatalog(decoder)
            if (subject := catalog.subject(topic, "key")).ids:
                if query.prefix:
                    raise InvalidRequest(
                        f"keys with the schema of {subject.name} cannot be found by a prefix; give the whole key, or "
                        "pass `raw=1` to compare stored bytes"
                    )
                async with self._queue.turn(peer_of(request)):
                    values += await asyncio.to_thread(searched_keys, catalog, subject, query.value)
        return list(dict.fromkeys(values))


class _Page:
    """Asks the leaders for as many matches as the merge of one page needs."""

    def __init__(
        self,
        dispatch: RequestDispatcher,
        queue: ClientQueue,
        request: web.Request,
        topic: TopicInfo,
        query: LookupRequest,
        schemas: Schemas,
    ) -> None:
        self._dispatch, self._queue, self._request, self._topic, self._query = dispatch, queue, request, topic, query
        self._deadline = asyncio.get_running_loop().time() + _PAGE_SECONDS
        self._size = 0
        self.decoding = schemas.decoding_for(request)
        self.unavailable = Unavailable(partial=flag(request.query, "partial"))
        self.records: list[dict[str, Any]] = []

    @property
    def is_full(self) -> bool:
        return len(self.records) >= self._query.limit or self._size >= _PAGE_BYTES

    @property
    def is_late(self) -> bool:
        return asyncio.get_running_loop().time() >= self._deadline

    async def fill(self, selection: Selection, values: Sequence[bytes]) -> dict[int, int]:
        """Add the matches of these partitions, and return where the unfinished ones continue."""
        query = self._query
        starts = selection.offsets or dict.fromkeys(selection.partitions, FROM_THE_END if query.newest_first else 0)
        merge = LookupMerge(starts, values, query.limit - len(self.records), newest_first=query.newest_first)
        while not self.is_full:
            if waiting := [search for search in merge.searches if search.needs_request]:
                if self.is_late and _has_advanced(merge, starts, waiting):
                    break
                for searches in self._by_request(waiting):
                    await self._ask(merge, searches, values[0])
            elif (taken := merge.take()) is None:
                break
            elif (record := taken[1].record) is not None:
                self.records.append({"topic": self._topic.name, "partition": taken[0], **record})
                self._size += taken[1].size
        for search in merge.searches:
            self._settle_doubt(merge, search)
        return merge.positions()

    def _by_request(self, searches: Sequence[Search]) -> list[list[Search]]:
        """Group the searches that can share a request, because a rare value is absent from most partitions."""
        groups: dict[object, list[Search]] = defaultdict(list)
        for search in searches:
            leader = self._topic.partitions[search.partition].leader
            groups[search if search.is_alone else (leader, search.value)].append(search)
        return list(groups.values())

    async def _ask(self, merge: LookupMerge, searches: Sequence[Search], first_value: bytes) -> None:
        if not (searches := [search for search in searches if search.partition not in self.unavailable]):
            return
        parts = [
            LookupPartition(self._topic.topic_id, it.partition, DEFAULT_START if it.start == FROM_THE_END else it.start)
            for it in searches
        ]
        limit = min(searches[0].limit, self._query.limit - len(self.records))
        message = replace(self._query, partitions=parts, value=searches[0].value, limit=limit)
        async with self._queue.turn(peer_of(self._request)):
            response, payload = await self._dispatch(self._request, apis.LOOKUP, message)
            rest = memoryview(payload)
            for search, result in zip(searches, response.partitions, strict=True):
                batches, rest = rest, rest[result.size :]
                if len(searches) > 1 and result.error and result.error != NotAvailable.code:
                    search.is_alone = True
                elif not self.unavailable.succeeded(search.partition, result):
                    merge.drop(search.partition)
                elif not result.deferred:
                    self._settle_doubt(merge, search)
                    search.doubt = self._doubt_in(result) if search.value == first_value else None
                    await self._accept(merge, search, result, batches[: result.size or None])

    async def _accept(self, merge: LookupMerge, search: Search, result: LookupResult, batches: Buffer) -> None:
        room = _PAGE_BYTES - merge.held_bytes
        records, _ = await _format_matches(result.offsets, batches, max(room, 1), self.decoding)
        matches = [Match(record["offset"], record["timestamp"], record, json_size(record)) for record in records]
        if matches and room <= 0 and not search.is_next and matches[0].size > _PAGE_BYTES // MAX_PAGE_PARTITIONS:
            matches = [matches[0]._replace(record=None, size=0)]
        is_whole = len(matches) == len(result.offsets)
        merge.put(search, matches, result.next if is_whole else merge.start_at(result.offsets[len(matches)]))
        search.is_next &= not matches
        search.limit *= _LIMIT_GROWTH
        if search.doubt is not None and (not is_whole or any(match.record is None for match in matches)):
            search.doubt = search.doubt._replace(records=None)

    def _doubt_in(self, result: LookupResult) -> Doubt | None:
        found = result.undecoded
        return Doubt(found.records, found.offset, found.reason) if found is not None and found.records else None

    def _settle_doubt(self, merge: LookupMerge, search: Search) -> None:
        """Report the undecoded records that the merge has passed. Within a response, their number is unknown."""
        doubt, search.doubt = search.doubt, None
        if doubt is None:
            return
        if not search.matches:
            self.unavailable.add_undecoded(search.partition, *doubt)
        elif doubt.offset is None or merge.has_passed(merge.start_at(search.matches[0].offset), doubt.offset):
            self.unavailable.add_undecoded(search.partition, None, doubt.offset, doubt.reason)


def _has_advanced(merge: LookupMerge, starts: Mapping[int, int], waiting: Sequence[Search]) -> bool:
    """Return whether a page may end here. Otherwise, the next one would repeat the same requests."""
    positions = merge.positions()
    return any(positions.get(search.partition) != starts[search.partition] for search in waiting if not search.is_next)


def _parse_query(query: Any) -> LookupRequest:
    field, value, order = query.get("field", ""), query.get("value"), query.get("order", "newest")
    if not field or len(field) > 255:
        raise InvalidRequest("`field` must be key, header:NAME, json:PATH or cbor:PATH")
    prefix = flag(query, "prefix")
    binary = hex_bytes(query, "value_hex")
    if value is None and binary is None and not prefix:
        raise InvalidRequest("`value` is missing")
    data = (binary or b"") if value is None else value.encode("utf-8", "surrogateescape")
    if len(data) > MAX_LOOKUP_VALUE:
        raise InvalidRequest(f"`value` has {len(data)} bytes; {MAX_LOOKUP_VALUE} are allowed")
    if order not in ("newest", "oldest"):
        raise InvalidRequest("`order` must be newest or oldest")
    limit = query.get("limit", "100")
    if not (limit.isascii() and limit.isdigit() and len(limit) < 6 and 1 <= int(limit) <= MAX_LOOKUP_HITS):
        raise InvalidRequest(f"`limit` must be a number from 1 to {MAX_LOOKUP_HITS}")
    return LookupRequest([], field, data, prefix, order == "newest", int(limit), formats=ALL_FORMATS)


async def _format_matches(
    offsets: list[int], payload: Buffer, bytes_left: int, decoding: Decoding | None
) -> tuple[list[dict[str, Any]], int]:
    """Format the records at `offsets` until `bytes_left` is used up, and return them with the new `bytes_left`.

    `payload` holds the batches that contain these records, in the order of `offsets`.
    """
    found: list[dict[str, Any]] = []
    while len(found) < len(offsets) and bytes_left > 0:
        matches, bytes_left = await run_decoding(
            decoding, partial(_decode_matches, offsets[len(found) :], payload, bytes_left, decoding)
        )
        if not matches:
            raise CorruptBatch(f"the lookup response has no record at offset {offsets[len(found)]}")
        found += matches
    return found, bytes_left


def _decode_matches(
    offsets: list[int], payload: Buffer, bytes_left: int, decoding: Decoding | None = None
) -> tuple[list[dict[str, Any]], int]:
    """Like `_format_matches`, but also stop once `_PAGE_BYTES` of batches were decoded."""
    found: list[dict[str, Any]] = []
    decoded = 0
    for position, header in iter_headers(payload):
        batch_offsets = [
            offset for offset in offsets[len(found) :] if header.base_offset <= offset < header.next_offset
        ]
        if not batch_offsets:
            continue
        with open_slices(memoryview(payload)[position : position + header.size], header) as slices:
            for record in slices.records_at(batch_offsets):
                max_bytes = _TRUNCATED_FIELD_BYTES if header.codec and _exceeds_page(record) else MAX_BATCH_BYTES
                found.append(format_record(record, max_bytes, decoding))
                if (bytes_left := bytes_left - json_size(found[-1])) <= 0:
                    return found, bytes_left
            if (decoded := decoded + slices.size) >= _PAGE_BYTES:
                break
    return found, bytes_left


def _exceeds_page(record: StoredRecord) -> bool:
    """Estimate whether a record's JSON alone would exceed a page. A control character takes six bytes in JSON."""
    bytes_left = _PAGE_BYTES
    headers = (field for name, value in record.headers for field in (name.encode(), value))
    for field in chain((record.key, record.value), headers):
        data = full_bytes(field or b"")
        if len(data) > bytes_left:
            return True
        # Count 100 bytes of overhead per field, 6 per control character and 1 per other byte.
        bytes_left -= 100 + 6 * len(data) - 5 * len(bytes(data).translate(None, _CONTROL_CHARACTERS))
    return bytes_left < 0
