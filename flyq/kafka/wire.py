"""Kafka's primitive encodings. Flexible versions use varint lengths and end every structure with tagged fields."""

from __future__ import annotations

import struct
from typing import TYPE_CHECKING, Any

from flyq.host import accelerator
from flyq.model.errors import FrameTooLarge, MalformedFrame
from flyq.model.limits import MAX_KAFKA_ITEMS, MAX_KAFKA_PARTITIONS

MAX_STRING = 32_767

INT16 = struct.Struct(">h")
INT32 = struct.Struct(">i")
_REQUEST_HEADER = struct.Struct(">4x4sh")
_TRUNCATED = "the request is truncated"
_NULL = "a required field is null"
_ONE_BYTE_VARINTS = [bytes((value,)) for value in range(128)]


class PythonReader:
    """A cursor over one message. Methods raise `MalformedFrame`, or `FrameTooLarge` beyond `MAX_KAFKA_ITEMS`."""

    __slots__ = ("data", "flexible", "items", "position")

    def __init__(self, data: memoryview, flexible: bool, position: int = 0) -> None:
        self.data = data
        self.flexible = flexible
        self.position = position
        self.items = 0

    def request_header(self) -> tuple[bytes, memoryview]:
        """Read a request's header up to its tagged fields. Return the encoded correlation id and the client id."""
        correlation_id, size = self.unpack(_REQUEST_HEADER)
        return correlation_id, self.take(max(size, 0))

    def response_header(self) -> bytes:
        """Read a request's whole header, and return the header of its response."""
        correlation_id = self.request_header()[0]
        self.tags()
        return correlation_id + b"\0" * self.flexible

    def unpack(self, layout: struct.Struct) -> tuple[Any, ...]:
        try:
            values = layout.unpack_from(self.data, self.position)
        except struct.error:
            raise MalformedFrame(_TRUNCATED) from None
        self.position += layout.size
        return values

    def take(self, size: int) -> memoryview:
        """Return the next `size` bytes without copying them."""
        piece = self.data[self.position : self.position + size]
        if len(piece) != size:
            raise MalformedFrame(_TRUNCATED if size >= 0 else _NULL)
        self.position += size
        return piece

    def varint(self) -> int:
        data, position = self.data, self.position
        try:
            byte = data[position]
            value, shift = byte & 127, 7
            while byte > 127:
                if shift > 28:
                    raise MalformedFrame("a varint is longer than 5 bytes")
                position += 1
                byte = data[position]
                value |= (byte & 127) << shift
                shift += 7
        except IndexError:
            raise MalformedFrame(_TRUNCATED) from None
        self.position = position + 1
        return value

    def length(self) -> int:
        """Return the length of a bytes field; negative for null."""
        size: int = self.varint() - 1 if self.flexible else self.unpack(INT32)[0]
        return size

    def count(self) -> int:
        """Return the length of an array; negative for null."""
        count: int = self.varint() - 1 if self.flexible else self.unpack(INT32)[0]
        if count > 0:
            self._add_items(count)
        return count

    def required_count(self) -> int:
        """Return the length of an array that cannot be null."""
        if (count := self.count()) < 0:
            raise MalformedFrame(_NULL)
        return count

    def string(self) -> str | None:
        size = self.varint() - 1 if self.flexible else self.unpack(INT16)[0]
        if size < 0:
            return None
        if size > MAX_STRING:
            raise MalformedFrame(f"a string can have at most {MAX_STRING} bytes, not {size}")
        try:
            return str(self.take(size), "utf-8")
        except UnicodeDecodeError:
            raise MalformedFrame("a string is not valid UTF-8") from None

    def name(self) -> str:
        """Read a string that cannot be null."""
        if (text := self.string()) is None:
            raise MalformedFrame(_NULL)
        return text

    def tags(self) -> dict[int, memoryview] | None:
        """Read the tagged fields that end a structure, if there are any."""
        if not self.flexible or not (count := self.varint()):
            return None
        self._add_items(count)
        return {self.varint(): self.take(self.varint()) for _ in range(count)}

    def _add_items(self, count: int) -> None:
        self.items += count
        if self.items > MAX_KAFKA_ITEMS:
            raise FrameTooLarge(f"a request can have at most {MAX_KAFKA_ITEMS} array items")


if TYPE_CHECKING or not accelerator.ENABLED:
    Reader = PythonReader
else:
    from flyq.kafka import _wire

    Reader = _wire.Reader


def partition_count(reader: Reader) -> int:
    """Read the length of a topic's partition array."""
    count = reader.required_count()
    if reader.items > MAX_KAFKA_PARTITIONS:
        raise FrameTooLarge(f"a request can name at most {MAX_KAFKA_PARTITIONS} topics and partitions")
    return count


def pack_varint(value: int) -> bytes:
    if value < 128:
        return _ONE_BYTE_VARINTS[value]
    return bytes((value & 127 | 128,)) + pack_varint(value >> 7)


def pack_length(size: int, flexible: bool) -> bytes:
    """Encode the length of an array or a bytes field; -1 for null."""
    return pack_varint(size + 1) if flexible else INT32.pack(size)


def pack_string(text: str | None, flexible: bool) -> bytes:
    if text is None:
        return b"\0" if flexible else b"\xff\xff"
    data = text.encode(errors="replace")
    return (pack_varint(len(data) + 1) if flexible else INT16.pack(len(data))) + data
