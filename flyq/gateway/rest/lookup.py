"""`GET /v1/topics/{name}/lookup`: paginated secondary index lookups, in the order of the partitions."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import chain, takewhile
from typing import Any

from aiohttp import web
from msgspec.structs import replace

from flyq.gateway.dispatcher import RequestDispatcher, partition_of, reads_uncommitted
from flyq.gateway.query import flag, hex_bytes
from flyq.gateway.responses import json_response
from flyq.gateway.rest.browsing import format_record, json_size
from flyq.gateway.rest.decoding import Decoding, Schemas, run_decoding
from flyq.gateway.rest.held_back import held_back
from flyq.gateway.rest.unavailable import Unavailable
from flyq.gateway.upgrade import peer_of
from flyq.host.concurrency.client_queue import ClientQueue
from flyq.host.filesystem import Buffer
from flyq.model.errors import CorruptBatch, FlyqError, InvalidRequest
from flyq.model.index_fields import KEY
from flyq.model.limits import MAX_BATCH_BYTES, MAX_LOOKUP_HITS, MAX_LOOKUP_PARTITIONS, MAX_LOOKUP_VALUE, MIB
from flyq.model.messages.core import TopicInfo
from flyq.model.messages.lookup import (
    DEFAULT_START,
    SEARCH_COMPLETE,
    TOO_OLD_TO_DECODE,
    LookupPartition,
    LookupRequest,
    LookupResult,
    decodes_values,
)
from flyq.protocol import apis
from flyq.records.decoding.slices import full_bytes, open_slices
from flyq.records.header import ALL_FORMATS, iter_headers
from flyq.records.message import StoredRecord
from flyq.registry.catalog import BrokerCatalog
from flyq.registry.writing import stored_keys

_PAGE_SECONDS = 2.0
"""After this time, a partial page is returned with a cursor."""
_PAGE_BYTES = 8 * MIB
"""The size limit of a page's JSON. The last record may exceed it."""
_TRUNCATED_FIELD_BYTES = MIB
"""If a record from a compressed batch would alone exceed a page, its fields are truncated to this size."""
_CONTROL_CHARACTERS = bytes(range(32))
_MAX_CONCURRENT_LOOKUPS = 4
_AS_GIVEN = 0
"""In place of a schema's id, for the value that is not encoded."""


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

        Query: `field`, `value` or `value_hex`, `prefix=1`, `order=newest|oldest`, `limit`, `partition`, `cursor`,
        `isolation_level`, `raw=1` and `partial=1`, which lists the partitions that cannot be searched in `unavailable`,
        and those that were searched only up to an open transaction in `held_back`.
        """
        query = request.query
        topic = await self._dispatch.topic(request)
        template, selected = _parse_query(query), query.get("partition")
        template.read_uncommitted = reads_uncommitted(request)
        unavailable = Unavailable(partial=flag(query, "partial"))
        partition_ids = [part.partition for part in topic.partitions]
        if selected is not None:
            partition_ids = [partition_of(selected, topic.name, len(partition_ids))]
        values = await self._values(request, topic.name, template)
        ids = list(values)
        position, start, turn = _cursor(query.get("cursor", ""), partition_ids, ids)
        first_position, loop = position, asyncio.get_running_loop()
        limit, deadline = template.limit, loop.time() + _PAGE_SECONDS
        records: list[dict[str, Any]] = []
        bytes_left, decoding = _PAGE_BYTES, self._schemas.decoding_for(request)
        probe = _Probe(
            self._dispatch, self._queue, request, topic, template, values, partial(self._undecoded, template)
        )
        while position < len(partition_ids):
            template.partitions = [LookupPartition(topic.topic_id, partition_ids[position], start)]
            template.value, template.limit = values[ids[turn]], limit - len(records)
            async with self._queue.turn(peer_of(request)):
                found, payload = await self._dispatch(request, apis.LOOKUP, template)
                result = found.partitions[0]
                if not unavailable.succeeded(partition_ids[position], result):
                    result = LookupResult(next=SEARCH_COMPLETE)
                elif undecoded := self._undecoded(template, result):
                    unavailable.add_undecoded(partition_ids[position], *undecoded)
                matches, bytes_left = await _format_matches(result.offsets, payload, bytes_left, decoding)
            records += [{"topic": topic.name, "partition": partition_ids[position], **record} for record in matches]
            if len(matches) < len(result.offsets):
                # Continue at the first match that did not fit. In a newest-first search, `start` is exclusive.
                start = result.offsets[len(matches)] + int(template.newest_first)
                break
            if result.next == SEARCH_COMPLETE:
                start, turn = DEFAULT_START, (turn + 1) % len(ids)
                position += turn == 0
                if turn == 0 and not matches and loop.time() < deadline:  # a rare value is absent from most partitions
                    position += await probe.count_without_match(partition_ids[position:], deadline)
            else:
                start = result.next
            if len(records) >= limit or bytes_left <= 0 or loop.time() >= deadline:
                break
        if decoding is not None:
            decoding.name_schemas(records, topic.name)
        suffix = f":{ids[turn]}" if ids[turn] != _AS_GIVEN else ""
        cursor = f"{partition_ids[position]}:{start}{suffix}" if position < len(partition_ids) else ""
        document = {"records": records, "cursor": cursor, **unavailable.fields(partition_count=len(topic.partitions))}
        if flag(query, "partial") and not template.read_uncommitted:
            finished = (it for it in partition_ids[first_position:position] if it not in unavailable)
            document |= await held_back(self._dispatch, request, topic.topic_id, finished)
        return json_response(document)

    async def _values(self, request: web.Request, topic: str, query: LookupRequest) -> dict[int, bytes]:
        """Return the bytes to look up, in order. A key has other bytes in each version of its subject, by id."""
        as_given, decoder = {_AS_GIVEN: query.value}, self._schemas.decoder
        is_text = "value" in request.query and not flag(request.query, "raw")
        if query.field.strip() != KEY or not is_text or (query.prefix and not query.value):
            return as_given
        await decoder.update_subjects()
        catalog = BrokerCatalog(decoder)
        if not (subject := catalog.subject(topic, "key")).ids:
            return as_given
        if query.prefix:
            raise InvalidRequest(
                f"keys with the schema of {subject.name} cannot be found by a prefix; give the whole key, or pass "
                "`raw=1` to compare stored bytes"
            )
        async with self._queue.turn(peer_of(request)):
            values = await asyncio.to_thread(stored_keys, catalog, subject, query.value) | as_given
        return values if query.newest_first else dict(reversed(values.items()))

    def _undecoded(self, query: LookupRequest, result: LookupResult) -> tuple[int | None, int | None, str] | None:
        """Return the number of records that the leader has not decoded, and the offset and error of the first."""
        if (found := result.undecoded) is not None:
            return (found.records, found.offset, found.reason) if found.records else None
        is_incomplete = decodes_values(query.field) and self._schemas.decoder.registry.exists
        return (None, None, TOO_OLD_TO_DECODE) if is_incomplete else None


class _Probe:
    """Finds the partitions that need no search of their own, with one request to each leader."""

    def __init__(
        self,
        dispatch: RequestDispatcher,
        queue: ClientQueue,
        request: web.Request,
        topic: TopicInfo,
        query: LookupRequest,
        values: dict[int, bytes],
        undecoded: Callable[[LookupResult], object],
    ) -> None:
        self._undecoded = undecoded
        self._dispatch = dispatch
        self._queue = queue
        self._request = request
        self._topic = topic
        self._query = query
        self._values = values
        self._has_no_match: dict[int, bool] = {}

    async def count_without_match(self, partitions: list[int], deadline: float) -> int:
        """Return how many of the first `partitions` are known to have no match by the event loop time `deadline`."""
        if partitions and partitions[0] not in self._has_no_match:
            by_leader: dict[int | None, list[LookupPartition]] = defaultdict(list)
            for partition in partitions[:MAX_LOOKUP_PARTITIONS]:
                self._has_no_match[partition] = False
                leader = self._topic.partitions[partition].leader
                by_leader[leader].append(LookupPartition(self._topic.topic_id, partition))
            with suppress(TimeoutError):  # a leader that hangs must not delay the partitions before its own
                async with asyncio.timeout_at(deadline), self._queue.turn(peer_of(self._request)):
                    await asyncio.gather(*map(self._ask, by_leader.values()))
        return sum(1 for _ in takewhile(self._has_no_match.get, partitions))

    async def _ask(self, partitions: list[LookupPartition]) -> None:
        """Ask one leader. An error is left to the partition's own search, as is that of an older broker."""
        with suppress(FlyqError):
            without_match = {each.partition for each in partitions}
            for value in self._values.values():
                message = replace(self._query, partitions=partitions, value=value, limit=1)
                found, _ = await self._dispatch(self._request, apis.LOOKUP, message)
                without_match &= {result.partition for result in found.partitions if not self._needs_search(result)}
            self._has_no_match.update(dict.fromkeys(without_match, True))

    def _needs_search(self, result: LookupResult) -> bool:
        is_open = result.error or result.deferred or result.next != SEARCH_COMPLETE
        return bool(is_open or result.offsets or self._undecoded(result))


def _parse_query(query: Any) -> LookupRequest:
    field, value, order = query.get("field", ""), query.get("value"), query.get("order", "newest")
    if not field or len(field) > 255:
        raise InvalidRequest("`field` must be key, header:NAME, json:PATH or cbor:PATH")
    prefix = flag(query, "prefix")
    binary = hex_bytes(query, "value_hex")
    if value is None and binary is None and not prefix:
        raise InvalidRequest("`value` is missing")
    if value is not None and binary is not None:
        raise InvalidRequest("a lookup takes either `value` or `value_hex`")
    data = binary or (value or "").encode("utf-8", "surrogateescape")
    if len(data) > MAX_LOOKUP_VALUE:
        raise InvalidRequest(f"`value` has {len(data)} bytes; {MAX_LOOKUP_VALUE} are allowed")
    if order not in ("newest", "oldest"):
        raise InvalidRequest("`order` must be newest or oldest")
    limit = query.get("limit", "100")
    if not (limit.isascii() and limit.isdigit() and len(limit) < 6 and 1 <= int(limit) <= MAX_LOOKUP_HITS):
        raise InvalidRequest(f"`limit` must be a number from 1 to {MAX_LOOKUP_HITS}")
    return LookupRequest([], field, data, prefix, order == "newest", int(limit), formats=ALL_FORMATS)


def _cursor(text: str, partition_ids: list[int], schema_ids: list[int]) -> tuple[int, int, int]:
    """Parse a cursor into a position in `partition_ids`, the offset at which to continue, and one in `schema_ids`."""
    if not text:
        return 0, DEFAULT_START, 0
    partition, _, rest = text.partition(":")
    start, has_schema, schema_id = rest.partition(":")
    schema_id = schema_id if has_schema else str(_AS_GIVEN)
    is_known = partition in map(str, partition_ids) and schema_id in map(str, schema_ids)
    if not is_known or not (start == "-1" or (start.isascii() and start.isdigit())):
        raise InvalidRequest("`cursor` must come from the previous response")
    if len(start) > 18:
        raise InvalidRequest("`cursor` has no valid offset")
    return partition_ids.index(int(partition)), int(start), schema_ids.index(int(schema_id))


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
