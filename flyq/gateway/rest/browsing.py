"""Filter, truncate and paginate records for display. No I/O."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from math import inf
from typing import Any, NamedTuple

import msgspec

from flyq.gateway.query import hex_bytes
from flyq.gateway.rest.decoding import Decoding
from flyq.host.filesystem import Buffer
from flyq.model.errors import InvalidRequest, UsageError
from flyq.model.limits import MAX_LOOKUP_VALUE, MIB
from flyq.records.decoding.ranges import open_range
from flyq.records.decoding.slices import full_bytes, open_slices
from flyq.records.header import BatchHeader, check_batch, iter_headers
from flyq.records.json_form import json_bytes
from flyq.records.message import StoredRecord
from flyq.registry.field_condition import FieldCondition
from flyq.registry.record_filter import Filter, Term
from flyq.schema.framing import HEADER_NAMES

PAGE_BYTES = 4 * MIB
"""The size limit of a page's JSON. The last record may take the page over the limit."""
DECODED_BYTES = 8 * MIB
"""Filling a page pauses after this many decoded bytes, so that other requests get decompression memory soon."""
_MAX_HEADER_BYTES = MIB
_FIELDS = ("key", "value")
_SCHEMA_WORK_FACTOR, _SCHEMA_WORK_PER_RECORD = 8, 1024
"""Decoding with a schema is slow, so a searched record counts as this many more of the `DECODED_BYTES`."""


def filter_of(query: Mapping[str, str]) -> Filter:
    """Parse `key`, `header` (`NAME` or `NAME=VALUE`), `value`, their `_hex` forms, and `field`.

    Raises `InvalidRequest`.
    """
    for name in ("key", "header", "value", "field"):
        if len(query.get(name, "")) > MAX_LOOKUP_VALUE:
            raise InvalidRequest(f"`{name}` is longer than {MAX_LOOKUP_VALUE} characters")
    name, equals, value = query.get("header", "").partition("=")
    if "header_hex" in query and not name:
        raise InvalidRequest("`header_hex` is a header's value, so it needs the name in `header`")
    try:
        conditions = [FieldCondition(query["field"])] if query.get("field") else []
    except UsageError as error:
        raise InvalidRequest(f"`field`: {error.message}") from None
    return Filter(
        _term(query.get("key"), hex_bytes(query, "key_hex")),
        [(name, _term(value if equals else None, hex_bytes(query, "header_hex")))] if name else [],
        _term(query.get("value"), hex_bytes(query, "value_hex")),
        conditions,
        unescapes=True,
    )


class PageRequest(NamedTuple):
    """Requests at most `limit` records, with keys and values truncated to `max_field_bytes`."""

    limit: int
    max_field_bytes: int
    filter: Filter = Filter()
    backwards: bool = False
    decoding: Decoding | None = None

    @property
    def direction(self) -> int:
        """The factor that makes timestamps ascend in the requested order."""
        return -1 if self.backwards else 1


class Page(NamedTuple):
    """Records as JSON values, the offset at which to continue, and the size of the records' JSON.

    `undecoded` has the offsets of the records that the filter could not decode, and `reason` the error of the first.
    """

    records: list[dict[str, Any]]
    next: int
    size: int
    undecoded: tuple[int, ...] = ()
    reason: str = ""

    def is_full(self, page_request: PageRequest) -> bool:
        return len(self.records) >= page_request.limit or self.size >= PAGE_BYTES


def fill_page(data: Buffer, page: Page, request: PageRequest, end: int, cutoff: float = inf) -> tuple[Page, int]:
    """Extend the page with the matching records in `data` that lie between the offsets `page.next` and `end`.

    Returns the new page and the number of decoded bytes. Stops early once the page is full, `DECODED_BYTES` were
    decoded, or it has added a record whose timestamp, multiplied by the request's direction, exceeds `cutoff`. Call
    this function through `run_decoding`, which limits the memory used for decompression. Raises `CorruptBatch`.
    """
    records, next_offset, size = list(page.records), page.next, page.size
    backwards, direction, decoded = request.backwards, request.direction, 0
    is_filtered, required = request.filter.is_set, request.filter.required_bytes
    searched = request.filter.decoded_names
    undecoded, reason, schema_work = list(page.undecoded), page.reason, 0

    def ending_at(offset: int) -> tuple[Page, int]:
        return Page(records, offset, size, tuple(undecoded), reason), decoded + schema_work

    for position, header in _checked_batches(data, backwards):
        batch = memoryview(data)[position : position + header.size]
        offsets = range(end, next_offset) if backwards else range(next_offset, end)
        search = request.decoding if searched and _may_be_framed(batch, header) else None
        is_judged = search is not None or bool(request.filter.conditions)
        containing = required if search is None else ()
        with open_range(batch, header, offsets, backwards=backwards, containing=containing) as (found, batch_size):
            decoded += batch_size
            candidates = filter(request.filter.matches, found) if is_filtered and not is_judged else found
            if request.decoding is not None and header.record_count > 1:
                candidates = request.decoding.ahead_of(candidates, _FIELDS if search is None else searched)
            for record in candidates:
                if is_judged:
                    if schema_work >= DECODED_BYTES:
                        return ending_at(record.offset + backwards)
                    length = len(record.key or b"") + len(record.value or b"")
                    schema_work += _SCHEMA_WORK_PER_RECORD + _SCHEMA_WORK_FACTOR * length
                    if (verdict := request.filter.judge(record, search)) is not True:
                        if verdict:
                            undecoded.append(record.offset)
                            reason = reason or verdict
                        continue
                if len(records) >= request.limit or size >= PAGE_BYTES:
                    return ending_at(records[-1]["offset"] if backwards else record.offset)
                records.append(format_record(record, request.max_field_bytes, request.decoding))
                size += json_size(records[-1])
                if direction * record.timestamp > cutoff:
                    return ending_at(record.offset + (not backwards))
        if backwards:
            next_offset = min(next_offset, max(header.base_offset, end))
        else:
            next_offset = max(next_offset, min(header.next_offset, end))
        if decoded >= DECODED_BYTES:
            break
    return ending_at(next_offset)


def _may_be_framed(batch: Buffer, header: BatchHeader) -> bool:
    """Return whether any record may have a schema. This costs much less than a search of each record."""
    if not header.record_count:
        return False
    with open_slices(batch, header) as slices:
        for _, columns, _ in slices:
            # A schema's id begins with a zero byte, so such a field sorts first.
            lowest = (min(filter(None, fields or ()), default=b"") for fields in (columns.keys, columns.values))
            if any(field.startswith(b"\0") for field in lowest):
                return True
            if any(name in HEADER_NAMES for headers in filter(None, columns.headers or ()) for name, _ in headers):
                return True
    return False


def _checked_batches(data: Buffer, backwards: bool) -> Iterator[tuple[int, BatchHeader]]:
    """Yield each batch's position and header, verifying it only when it is reached. Raises `CorruptBatch`."""
    if backwards:
        for position, _ in reversed(list(iter_headers(data))):
            yield position, check_batch(data, position, len(data) - position)
        return
    position = 0
    while position < len(data):
        header = check_batch(data, position, len(data) - position)
        yield position, header
        position += header.size


def format_record(record: StoredRecord, max_field_bytes: int, decoding: Decoding | None = None) -> dict[str, Any]:
    """Format a record like `flyq consume -f json`, truncating its fields to `max_field_bytes`.

    The result's "cut" entry has the original size of a truncated key or value, the original number of headers if
    some were omitted, and in "header_values" the position and original size of each truncated header.
    """
    found: dict[str, Any] = {"offset": record.offset, "timestamp": record.timestamp}
    sizes: dict[str, Any] = {}
    for name, data in (("key", record.key), ("value", record.value)):
        found[name] = json_bytes(_truncate_field(data, max_field_bytes))
        if data is not None and len(full_bytes(data)) > max_field_bytes:
            sizes[name] = len(full_bytes(data))
    found["headers"], header_budget = [], max(max_field_bytes, _MAX_HEADER_BYTES)
    for name, value in record.headers:
        if header_budget <= 0:
            sizes["headers"] = len(record.headers)
            break
        if value is not None and len(full_bytes(value)) > max_field_bytes:
            sizes.setdefault("header_values", []).append([len(found["headers"]), len(full_bytes(value))])
        value = _truncate_field(value, max_field_bytes)
        found["headers"].append([name, json_bytes(value)])
        header_budget -= 100 + len(name) + len(value or b"")  # the fixed cost limits the number of tiny headers
    if decoding is not None and (decoded := decoded_fields(record, _FIELDS, max_field_bytes, decoding)):
        found["decoded"] = decoded
    return {**found, "cut": sizes} if sizes else found


def decoded_fields(record: StoredRecord, names: Iterable[str], max_bytes: int, decoding: Decoding) -> dict[str, Any]:
    """Describe those of the fields "key" and "value" that are framed, with their JSON truncated to `max_bytes`."""
    entries: dict[str, Any] = {}
    for name in names:
        if (decoded := decoding.field(record, name)) is None:
            continue
        entry: dict[str, Any] = {} if decoded.schema_id is None else {"schema_id": decoded.schema_id}
        if decoded.error:
            entry["error"] = decoded.error
        else:
            entry["json"] = json_bytes(_truncate_field(decoded.json, max_bytes))
        if len(decoded.json) > max_bytes:
            entry["cut"] = len(decoded.json)
        entries[name] = entry
    return entries


def _truncate_field(field: bytes | None, max_bytes: int) -> bytes | None:
    """Truncate a field to at most `max_bytes` bytes, without splitting a UTF-8 character."""
    if field is None or (type(field) is bytes and len(field) <= max_bytes):
        return field
    data = full_bytes(field)
    if len(data) <= max_bytes:
        return bytes(data)
    end = max_bytes
    while end > max(0, max_bytes - 3) and data[end] & 0xC0 == 0x80:
        end -= 1
    return bytes(data[:end] if data[end] & 0xC0 != 0x80 else data[:max_bytes])


def json_size(record: dict[str, Any]) -> int:
    """Return the size of a record's JSON, in which a control character takes six bytes."""
    return len(msgspec.json.encode(record))


def _term(text: str | None, data: bytes | None) -> Term:
    return Term(None if text is None else text.encode("utf-8", "surrogateescape"), data)
