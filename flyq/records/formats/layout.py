"""Locates the records in an uncompressed batch body without decoding them, so a large body can be processed in parts.

A body in Kafka's format (magic 2) is a series of records. A body in FlyQ's native format (magic 3) is a CBOR array of
five columns: timestamps, keys, values, headers and offsets.
"""

from __future__ import annotations

import codecs
import struct
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple, TypeAlias

from flyq.host.filesystem import Buffer
from flyq.model.limits import KIB
from flyq.records.formats.body import ARRAY, item_head
from flyq.records.formats.compression import blocks
from flyq.records.formats.kafka_body import _varint
from flyq.records.formats.scan import entry_starts
from flyq.records.formats.walker import Walker
from flyq.records.header import MAGIC, BatchHeader

_BYTES, _TEXT = 2, 3  # CBOR major types
_NULL, _PAIR, _BODY_HEAD = b"\xf6", b"\x82", b"\x85"  # CBOR: null, and the heads of arrays of 2 and of 5 items
_TIMESTAMP, _OFFSET = struct.Struct("<q"), struct.Struct("<i")

RawHeaders: TypeAlias = Iterator[tuple[memoryview, memoryview | None]]


class RawRecord(NamedTuple):
    """A record as views into the batch body. `timestamp` and `offset` are deltas. `headers()` returns an iterator."""

    timestamp: int
    offset: int
    key: memoryview | None
    value: memoryview | None
    header_count: int
    headers: Callable[[], RawHeaders]


class Layout:
    """The positions of the `header.record_count` records in a body. Raises `CorruptBatch` if the body is malformed."""

    def __init__(self, header: BatchHeader, body: Buffer) -> None:
        self._body, self._is_native = memoryview(body), header.magic == MAGIC
        self._header = header
        self._reader: Walker | None = None
        walker = self._open()
        self._columns = entry_starts(walker)
        self._starts = [starts for starts in self._columns if starts is not None]
        self._timestamps_from, self._offsets_from = walker.timestamps_from, walker.offsets_from

    def _open(self) -> Walker:
        walker = Walker()
        walker.open(self._body, self._header.magic, self._header.record_count, self._header.last_offset_delta)
        return walker

    def position(self, number: int) -> int:
        """Return a byte count such that `position(b) - position(a)` is the size of the records from `a` up to `b`."""
        position = 0
        for starts in self._starts:
            position += starts[number]
        return position

    def select(self, runs: Iterable[range]) -> Iterator[Buffer]:
        """Return the pieces of a body that has only the given records. `runs` must be iterable more than once."""
        if self._is_native:
            return self._select_columns(runs)
        starts = self._starts[0]
        return (self._body[starts[run.start] : starts[run.stop]] for run in runs)

    def _select_columns(self, runs: Iterable[range]) -> Iterator[Buffer]:
        count, times, offsets = sum(map(len, runs)), self._timestamps_from, self._offsets_from
        yield _BODY_HEAD + (_NULL if times < 0 else item_head(_BYTES, _TIMESTAMP.size * count))
        if times >= 0:
            yield from (self._entries(times, _TIMESTAMP.size, run) for run in runs)
        for starts in self._columns:
            yield _NULL if starts is None else item_head(ARRAY, count)
            if starts is not None:
                yield from (self._body[starts[run.start] : starts[run.stop]] for run in runs)
        yield item_head(_BYTES, _OFFSET.size * count)
        for run in runs:
            if offsets < 0:
                yield from map(_OFFSET.pack, run)
            else:
                yield self._entries(offsets, _OFFSET.size, run)

    def _entries(self, start: int, width: int, run: range) -> memoryview:
        return self._body[start + width * run.start : start + width * run.stop]

    def record(self, number: int) -> RawRecord:
        """Return views of one record's fields. For one thread at a time."""
        if (walker := self._reader) is None:  # most layouts never need it, and should not keep its table
            walker = self._reader = self._open()
        positions = [0 if starts is None else starts[number] for starts in self._columns]
        timestamp, offset, key, key_size, value, value_size, start, count = walker.record_at(number, *positions)

        def headers() -> RawHeaders:
            position = start
            for _ in range(count):
                name, name_size, content, size = walker.header_at(position)
                position = content + max(size, 0)
                yield self._body[name : name + name_size], self._field(content, size)

        return RawRecord(timestamp, offset, self._field(key, key_size), self._field(value, value_size), count, headers)

    def _field(self, start: int, size: int) -> memoryview | None:
        return None if size < 0 else self._body[start : start + size]


def kafka_pieces(record: RawRecord) -> Iterator[Buffer]:
    """Encode one record as a magic 2 body."""

    def length_prefixed(field: memoryview | None) -> tuple[Buffer, ...]:
        return (_varint(-1),) if field is None else (_varint(len(field)), field)

    def fields() -> Iterator[Buffer]:
        yield b"\0" + _varint(record.timestamp) + _varint(record.offset)
        yield from (*length_prefixed(record.key), *length_prefixed(record.value), _varint(record.header_count))
        for name, value in record.headers():
            yield from (*length_prefixed(name), *length_prefixed(value))

    yield _varint(sum(map(len, fields())))
    yield from fields()


def native_pieces(record: RawRecord) -> Iterator[Buffer]:
    """Encode one record as a magic 3 body. Invalid UTF-8 in a header name is replaced with U+FFFD."""

    def length_prefixed(field: Buffer | None) -> tuple[Buffer, ...]:
        return (_NULL,) if field is None else (item_head(_BYTES, len(field)), field)

    def repaired(name: memoryview) -> Iterator[bytes]:
        return map(str.encode, codecs.iterdecode(blocks([name]), "utf-8", "replace"))

    single_entry = item_head(ARRAY, 1)
    yield from (
        _BODY_HEAD,
        *length_prefixed(_TIMESTAMP.pack(record.timestamp)),
        single_entry,
        *length_prefixed(record.key),
        single_entry,
        *length_prefixed(record.value),
    )
    yield single_entry + item_head(ARRAY, record.header_count) if record.header_count else _NULL
    for name, value in record.headers():
        yield _PAIR + item_head(_TEXT, sum(map(len, repaired(name))))
        yield from repaired(name)
        yield from length_prefixed(value)
    yield from length_prefixed(_OFFSET.pack(record.offset))


def is_utf8(data: Buffer) -> bool:
    """Return whether `data` is valid UTF-8, without copying all of it at once."""
    try:
        if len(data) <= 64 * KIB:
            str(data, "utf-8")
        else:
            deque(codecs.iterdecode(blocks([data]), "utf-8"), maxlen=0)
    except UnicodeDecodeError:
        return False
    return True
