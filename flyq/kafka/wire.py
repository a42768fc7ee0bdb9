"""Kafka's primitive encodings. Flexible versions use varint lengths and end every structure with tagged fields."""

from __future__ import annotations

import struct
from typing import Any

from flyq.host import raw
from flyq.model.errors import FrameTooLarge, MalformedFrame
from flyq.model.limits import MAX_KAFKA_ITEMS, MAX_KAFKA_PARTITIONS

MAX_STRING = 32_767
_MAX_STRING, _MAX_ITEMS, _MAX_PARTITIONS = MAX_STRING, MAX_KAFKA_ITEMS, MAX_KAFKA_PARTITIONS  # machine integers

INT16 = struct.Struct(">h")
INT32 = struct.Struct(">i")
_TRUNCATED = "the request is truncated"
_NULL = "a required field is null"
_ONE_BYTE_VARINTS = [bytes((value,)) for value in range(128)]


class Reader:
    """A cursor over one message. Methods raise `MalformedFrame`, or `FrameTooLarge` beyond `MAX_KAFKA_ITEMS`."""

    def __init__(self, data: memoryview, flexible: bool, position: raw.i64 = 0) -> None:
        view = memoryview(data)  # keeps `start` valid, even if the caller releases its own view
        self.start = raw.bytes_of(view)
        self._view, self._size = view, len(view)
        self.data = data
        self.flexible = flexible
        self.position = position
        self.items = 0

    def advance(self, size: raw.i64) -> raw.i64:
        """Skip `size` bytes, and return the position of the first, from which they can be read without a check."""
        position: raw.i64 = self.position
        if size < 0:
            raise MalformedFrame(_NULL)
        if position < 0 or size > self._size - position:
            raise MalformedFrame(_TRUNCATED)
        self.position = position + size
        return position

    def int32(self) -> raw.i64:
        return raw.i32_at(self.start, self.advance(4))

    def request_header(self) -> tuple[bytes, memoryview]:
        """Read a request's header up to its tagged fields. Return the encoded correlation id and the client id."""
        at: raw.i64 = self.advance(10)
        return raw.bytes_at(self.start, at + 4, 4), self.take(max(raw.i16_at(self.start, at + 8), 0))

    def response_header(self) -> bytes:
        """Read a request's whole header, and return the header of its response."""
        at: raw.i64 = self.advance(10)
        self.advance(max(raw.i16_at(self.start, at + 8), 0))
        self.tags()
        correlation_id = raw.bytes_at(self.start, at + 4, 4)
        return correlation_id + b"\0" if self.flexible else correlation_id

    def unpack(self, layout: struct.Struct) -> tuple[Any, ...]:
        return layout.unpack_from(self._view, self.advance(layout.size))

    def take(self, size: raw.i64) -> memoryview:
        """Return the next `size` bytes without copying them."""
        at: raw.i64 = self.advance(size)
        return self._view[at : at + size]

    def varint(self) -> raw.i64:
        byte: raw.i64 = self.start[self.advance(1)]
        value: raw.i64 = byte & 127
        shift: raw.i64 = 7
        while byte > 127:
            if shift > 28:
                raise MalformedFrame("a varint is longer than 5 bytes")
            byte = self.start[self.advance(1)]
            value |= (byte & 127) << shift
            shift += 7
        return value

    def length(self) -> raw.i64:
        """Return the length of a bytes field; negative for null."""
        return self.varint() - 1 if self.flexible else self.int32()

    def count(self) -> raw.i64:
        """Return the length of an array; negative for null."""
        count: raw.i64 = self.length()
        if count > 0:
            self._add_items(count)
        return count

    def required_count(self) -> raw.i64:
        """Return the length of an array that cannot be null."""
        count: raw.i64 = self.count()
        if count < 0:
            raise MalformedFrame(_NULL)
        return count

    def string(self) -> str | None:
        size: raw.i64 = self.varint() - 1 if self.flexible else raw.i16_at(self.start, self.advance(2))
        if size < 0:
            return None
        if size > _MAX_STRING:
            raise MalformedFrame(f"a string can have at most {MAX_STRING} bytes, not {size}")
        try:
            return raw.text_at(self.start, self.advance(size), size)
        except UnicodeDecodeError:
            raise MalformedFrame("a string is not valid UTF-8") from None

    def name(self) -> str:
        """Read a string that cannot be null."""
        if (text := self.string()) is None:
            raise MalformedFrame(_NULL)
        return text

    def tags(self) -> dict[int, memoryview] | None:
        """Read the tagged fields that end a structure, if there are any."""
        count: raw.i64 = self.varint() if self.flexible else 0
        if not count:
            return None
        self._add_items(count)
        fields = {}
        for _ in range(count):
            tag = self.varint()
            fields[tag] = self.take(self.varint())
        return fields

    def _add_items(self, count: raw.i64) -> None:
        self.items += count
        if self.items > _MAX_ITEMS:
            raise FrameTooLarge(f"a request can have at most {MAX_KAFKA_ITEMS} array items")


def partition_count(reader: Reader) -> raw.i64:
    """Read the length of a topic's partition array."""
    count: raw.i64 = reader.required_count()
    if reader.items > _MAX_PARTITIONS:
        raise FrameTooLarge(f"a request can name at most {MAX_KAFKA_PARTITIONS} topics and partitions")
    return count


def pack_varint(value: int) -> bytes:
    if value < 128:
        return _ONE_BYTE_VARINTS[value]
    return bytes((value & 127 | 128,)) + pack_varint(value >> 7)


def pack_length(size: int, flexible: bool) -> bytes:
    """Encode the length of an array or a bytes field; -1 for null."""
    return pack_varint(size + 1) if flexible else INT32.pack(size)


def pack_string(text: Any, flexible: bool) -> bytes:
    if text is None:
        return b"\0" if flexible else b"\xff\xff"
    data: bytes = text.encode(errors="replace")
    return (pack_varint(len(data) + 1) if flexible else INT16.pack(len(data))) + data
