"""Locates the records in an uncompressed batch body without decoding them, so a large body can be processed in parts.

A body in Kafka's format (magic 2) is a series of records. A body in FlyQ's native format (magic 3) is a CBOR array of
five columns: timestamps, keys, values, headers and offsets.
"""

from __future__ import annotations

import codecs
import struct
from array import array
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING, NamedTuple, TypeAlias

from flyq.host import accelerator
from flyq.host.filesystem import Buffer
from flyq.model.errors import CorruptBatch
from flyq.model.limits import KIB, MAX_HEADER_PAIRS_PER_BATCH, MAX_HEADERS_PER_RECORD
from flyq.records.formats.body import ARRAY, item_head
from flyq.records.formats.compression import blocks
from flyq.records.formats.kafka_body import _read_varint, _varint

if TYPE_CHECKING or accelerator.ENABLED:
    from flyq.records import _transcode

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


class KafkaLayout:
    """The positions of the records in a magic 2 body. Methods raise `CorruptBatch`."""

    def __init__(self, body: memoryview, count: int) -> None:
        self._body = body
        starts = _transcode.record_starts(body, count) if accelerator.ENABLED else None
        self._starts = python_record_starts(body, count) if starts is None else array("I", starts)

    def position(self, number: int) -> int:
        """Return the size in bytes of the records before record `number`."""
        return self._starts[number]

    def select(self, runs: Iterable[range]) -> Iterator[Buffer]:
        """Return the pieces of a body that has only the given records."""
        return (self._body[self._starts[run.start] : self._starts[run.stop]] for run in runs)

    def record(self, number: int) -> RawRecord:
        """Validate one record and return views of its fields."""
        data = self._body[self._starts[number] : self._starts[number + 1]]
        timestamp, position = _kafka_number(data, _kafka_number(data, 0)[1] + 1)
        offset, position = _kafka_number(data, position)
        key, position = _kafka_field(data, position)
        value, position = _kafka_field(data, position)
        count, start = _kafka_number(data, position)
        if not 0 <= count <= MAX_HEADER_PAIRS_PER_BATCH:
            raise CorruptBatch(f"record {number} declares {count} headers")

        def headers() -> RawHeaders:
            position = start
            for _ in range(count):
                name, position = _kafka_field(data, position)
                content, position = _kafka_field(data, position)
                if name is None:
                    raise CorruptBatch(f"a header name of record {number} is null")
                yield name, content
            if position != len(data):
                raise CorruptBatch(f"record {number} is shorter than it declares")

        for _ in headers():
            pass
        return RawRecord(timestamp, offset, key, value, count, headers)


class NativeLayout:
    """The positions of the records in a magic 3 body. Methods raise `CorruptBatch`."""

    def __init__(self, body: memoryview, count: int) -> None:
        if body[:1] != _BODY_HEAD:
            raise CorruptBatch("a batch body must be an array of five columns")
        self._body, self._header_count = body, 0
        self._timestamps, position = _string(body, 1, _BYTES)
        keys, position = self._locate_column(position, count, self._skip_string)
        values, position = self._locate_column(position, count, self._skip_string)
        headers, position = self._locate_column(position, count, self._skip_headers)
        self._columns = keys, values, headers
        self._offsets, position = _string(body, position, _BYTES)
        if position != len(body):
            raise CorruptBatch(f"{len(body) - position} bytes follow the columns of a batch body")
        for column, width in ((self._timestamps, _TIMESTAMP.size), (self._offsets, _OFFSET.size)):
            if values is None or (column is not None and len(column) != width * count):
                raise CorruptBatch(f"a column does not contain {count} entries")

    @property
    def has_offsets(self) -> bool:
        """Whether the body has an offsets column. Without one, the offsets are consecutive."""
        return self._offsets is not None

    def position(self, number: int) -> int:
        """Return a byte count such that `position(b) - position(a)` is the size of the records from `a` up to `b`."""
        return sum([starts[number] for starts in self._columns if starts is not None])

    def select(self, runs: Iterable[range]) -> Iterator[Buffer]:
        """Return the pieces of a body that has only the given records. `runs` must be iterable more than once."""
        count = sum(map(len, runs))
        yield _BODY_HEAD + (_NULL if self._timestamps is None else item_head(_BYTES, _TIMESTAMP.size * count))
        if self._timestamps is not None:
            yield from (self._timestamps[_TIMESTAMP.size * run.start : _TIMESTAMP.size * run.stop] for run in runs)
        for starts in self._columns:
            yield _NULL if starts is None else item_head(ARRAY, count)
            if starts is not None:
                yield from (self._body[starts[run.start] : starts[run.stop]] for run in runs)
        yield item_head(_BYTES, _OFFSET.size * count)
        for run in runs:
            if self._offsets is None:
                yield from map(_OFFSET.pack, run)
            else:
                yield self._offsets[_OFFSET.size * run.start : _OFFSET.size * run.stop]

    def record(self, number: int) -> RawRecord:
        """Validate one record and return views of its fields."""
        body, timestamps, offsets = self._body, self._timestamps, self._offsets
        key, value = (starts and _string(body, starts[number], _BYTES)[0] for starts in self._columns[:2])
        count, start = (0, 0) if self._columns[2] is None else _head(body, self._columns[2][number], ARRAY)

        def headers() -> RawHeaders:
            position = start
            for _ in range(count or 0):
                name, position = _string(body, position + 1, _TEXT)
                content, position = _string(body, position, _BYTES)
                assert name is not None
                yield name, content

        if not all(is_utf8(name) for name, _ in headers()):
            raise CorruptBatch(f"a header name of record {number} is not UTF-8")
        return RawRecord(
            0 if timestamps is None else _TIMESTAMP.unpack_from(timestamps, _TIMESTAMP.size * number)[0],
            number if offsets is None else _OFFSET.unpack_from(offsets, _OFFSET.size * number)[0],
            key if isinstance(key, memoryview) else None,
            value if isinstance(value, memoryview) else None,
            count or 0,
            headers,
        )

    def _locate_column(self, position: int, count: int, skip: Callable[[int], int]) -> tuple[array[int] | None, int]:
        declared, position = _head(self._body, position, ARRAY)
        if declared is None:
            return None, position
        if declared != count:
            raise CorruptBatch(f"a column declares {declared} entries, but the batch has {count} records")
        starts = array("I", [position])
        for _ in range(count):
            starts.append(position := skip(position))
        return starts, position

    def _skip_string(self, position: int) -> int:
        size, position = _head(self._body, position, _BYTES)
        return position + (size or 0)

    def _skip_headers(self, position: int) -> int:
        count, position = _head(self._body, position, ARRAY)
        self._header_count += count or 0
        if (count or 0) > MAX_HEADERS_PER_RECORD or self._header_count > MAX_HEADER_PAIRS_PER_BATCH:
            raise CorruptBatch(f"too many headers: {count} in one record, at least {self._header_count} in the batch")
        for _ in range(count or 0):
            size, name_start = _head(self._body, position + 1, _TEXT)
            if self._body[position] != _PAIR[0] or size is None:
                raise CorruptBatch("the headers column must contain only [name, value] pairs")
            position = self._skip_string(name_start + size)
        return position


def python_record_starts(body: memoryview, count: int) -> array[int]:
    """Return the position of each record of a magic 2 body, and then its end. Raises `CorruptBatch`."""
    starts, position, size = array("I", [0]), 0, len(body)
    for number in range(count):
        # Positive lengths of one or two bytes are read here, because a call would take most of the loop's time.
        first = body[position] if position + 1 < size else 1
        if not first & 0x81:
            length, position = first >> 1, position + 1
        elif not first & 1 and (second := body[position + 1]) < 0x80:
            length, position = (first & 0x7F) >> 1 | second << 6, position + 2
        else:
            length, position = _kafka_number(body, position)
        position += length
        if length <= 0 or position > size:
            raise CorruptBatch(f"record {number} of {count} is truncated")
        starts.append(position)
    if position != size:
        raise CorruptBatch(f"{size - position} bytes follow the last record")
    return starts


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


def _kafka_number(data: memoryview, position: int) -> tuple[int, int]:
    try:
        return _read_varint(data, position)
    except (IndexError, ValueError):
        raise CorruptBatch("a record is truncated or has an invalid varint") from None


def _kafka_field(data: memoryview, position: int) -> tuple[memoryview | None, int]:
    size, position = _kafka_number(data, position)
    if not -1 <= size <= len(data) - position:
        raise CorruptBatch(f"a field declares {size} bytes, and {len(data) - position} remain")
    return (None, position) if size < 0 else (data[position : position + size], position + size)


def _head(body: memoryview, position: int, major: int) -> tuple[int | None, int]:
    """Return the length of a CBOR item (None for null) and the position after its head (type and length bytes)."""
    first = body[position] if position < len(body) else 0
    if first == _NULL[0]:
        return None, position + 1
    size, position = first - (major << 5), position + 1
    if not 0 <= size <= 27:
        raise CorruptBatch("a batch body is truncated or has an item of the wrong type")
    if size >= 24:
        width = 1 << size - 24
        size, position = int.from_bytes(body[position : position + width]), position + width
    if position + size > len(body):
        raise CorruptBatch("a batch body is truncated")
    return size, position


def _string(body: memoryview, position: int, major: int) -> tuple[memoryview | None, int]:
    size, position = _head(body, position, major)
    return (None, position) if size is None else (body[position : position + size], position + size)
