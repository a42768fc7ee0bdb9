"""Filter, truncate and paginate records for display. No I/O."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from flyq.host.filesystem import Buffer
from flyq.model.errors import InvalidRequest
from flyq.model.limits import MAX_LOOKUP_VALUE, MIB
from flyq.records.header import check_batch
from flyq.records.json_form import json_bytes
from flyq.records.message import StoredRecord
from flyq.records.reader import decode_records

PAGE_BYTES = 4 * MIB
"""Keys, values and headers of one page; one record may be more."""


class Filter(NamedTuple):
    """What a record must have: this key, a header of this name (and value), these bytes somewhere in its value."""

    key: bytes | None = None
    header: tuple[str, bytes | None] | None = None
    value: bytes = b""

    @classmethod
    def of(cls, query: Mapping[str, str]) -> Filter:
        """`key`, `header` (`NAME` or `NAME=VALUE`) and `value` of a query. Raises `InvalidRequest`."""
        for name in ("key", "header", "value"):
            if len(query.get(name, "")) > MAX_LOOKUP_VALUE:
                raise InvalidRequest(f"`{name}` is longer than {MAX_LOOKUP_VALUE} characters")
        name, equals, value = query.get("header", "").partition("=")
        return cls(
            _bytes(query["key"]) if "key" in query else None,
            (name, _bytes(value) if equals else None) if name else None,
            _bytes(query.get("value", "")),
        )

    def fits(self, record: StoredRecord) -> bool:
        if self.key is not None and record.key != self.key:
            return False
        if self.value and self.value not in (record.value or b""):
            return False
        if self.header is None:
            return True
        name, value = self.header
        return any(found == name and value in (None, content) for found, content in record.headers)


class PageRequest(NamedTuple):
    """At most `limit` records, keys and values cut after `cut` bytes."""

    limit: int
    cut: int
    filter: Filter = Filter()


class Page(NamedTuple):
    """Records as JSON values; where to go on; what they hold in bytes."""

    records: list[dict[str, Any]]
    next: int
    size: int

    def is_full(self, wanted: PageRequest) -> bool:
        return len(self.records) >= wanted.limit or self.size >= PAGE_BYTES

    def behind(self, older: list[dict[str, Any]], start: int, wanted: PageRequest) -> Page:
        """This page (newest first) with older records (oldest first), which lie from `start` on."""
        records, size = list(self.records), self.size
        for record in reversed(older):
            if len(records) >= wanted.limit or size >= PAGE_BYTES:
                return Page(records, records[-1]["offset"], size)
            records.append(record)
            size += _size(record)
        return Page(records, start, size)


def take(data: Buffer, page: Page, wanted: PageRequest, end: int, newest: bool = False) -> Page:
    """The page with what fits of the batches in `data`, from its `next` up to `end`. `newest`: older ones give way
    instead of ending the page, and `next` is where the rest begins. Raises `CorruptBatch`. Costs what decoding costs:
    call it in a worker."""
    begin = page.next
    records, following, size, at = list(page.records), page.next, page.size, 0
    while at < len(data):
        header = check_batch(data, at, len(data) - at)
        for record in decode_records(memoryview(data)[at : at + header.size], header):
            if not following <= record.offset < end:
                continue
            if not newest and (len(records) >= wanted.limit or size >= PAGE_BYTES):
                return Page(records, record.offset, size)
            if wanted.filter.fits(record):
                records.append(document(record, wanted.cut))
                size += _size(records[-1])
                while newest and len(records) > 1 and (len(records) > wanted.limit or size > 2 * PAGE_BYTES):
                    size -= _size(records[0])
                    begin = records.pop(0)["offset"] + 1
        at += header.size
        following = max(following, min(header.next_offset, end))
    return Page(records, begin if newest else following, size)


def take_before(data: Buffer, page: Page, wanted: PageRequest, low: int) -> Page:
    """The page, newest first, with what fits of the batches in `data`, which come right before its `next`; nothing
    below `low`. Raises and costs as `take`."""
    start = max(low, check_batch(data, 0, len(data)).base_offset)
    found = take(data, Page([], start, 0), wanted, page.next, newest=True)
    return page.behind(found.records, found.next, wanted)


def document(record: StoredRecord, cut: int) -> dict[str, Any]:
    """In the form of `flyq consume -f json`; `cut` tells the whole size of what was cut."""
    found: dict[str, Any] = {"offset": record.offset, "timestamp": record.timestamp}
    sizes: dict[str, int] = {}
    for name, data in (("key", record.key), ("value", record.value)):
        found[name] = json_bytes(_shortened(data, cut))
        if data is not None and len(data) > cut:
            sizes[name] = len(data)
    found["headers"] = [[name, json_bytes(_shortened(value, cut))] for name, value in record.headers]
    return {**found, "cut": sizes} if sizes else found


def _shortened(data: bytes | None, most: int) -> bytes | None:
    """Text is not cut inside a character."""
    if data is None or len(data) <= most:
        return data
    end = most
    while end > max(0, most - 3) and data[end] & 0xC0 == 0x80:
        end -= 1
    return data[:end] if data[end] & 0xC0 != 0x80 else data[:most]


def _size(record: dict[str, Any]) -> int:
    """About what it holds as JSON."""
    parts = [record["key"], record["value"], *(value for _, value in record["headers"])]
    return 100 + sum(len(p["base64"] if isinstance(p, dict) else p) for p in parts if p is not None)


def _bytes(text: str) -> bytes:
    return text.encode("utf-8", "surrogateescape")
