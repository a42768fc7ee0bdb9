"""The body of a batch in Kafka's format (`magic = 2`): records, one after another.

A record consists of its length, an unused attributes byte, timestamp delta, offset delta, key, value, header count
and the headers' names and values. Numbers are zigzag varints. A byte string is prefixed by its length (-1 for null).

`walker.py` validates and reads bodies. The functions here splice the first fields of records that it has accepted.
"""

from __future__ import annotations

from collections.abc import Iterator

from flyq.host.filesystem import Buffer
from flyq.model.limits import KIB

_PIECE_BYTES = 256 * KIB


def renumber_records(body: Buffer, count: int) -> Iterator[Buffer]:
    """Yield the pieces of a valid uncompressed body, with its offset deltas rewritten to 0, 1, 2 and so on."""
    view, position = memoryview(body), 0
    for number in range(count):
        length, start = _read_varint(body, position)
        offset_at = _read_varint(body, start + 1)[1]
        key_at, offset, position = _read_varint(body, offset_at)[1], _varint(number), start + length
        yield _varint(length - (key_at - offset_at) + len(offset)) + view[start:offset_at] + offset
        yield view[key_at:position]


def timestamp_deltas(body: Buffer, count: int) -> Iterator[int]:
    """Yield the timestamp deltas of a valid uncompressed body."""
    position = 0
    for _ in range(count):
        length, start = _read_varint(body, position)
        yield _read_varint(body, start + 1)[0]
        position = start + length


def without_timestamps(body: Buffer, count: int) -> Iterator[Buffer]:
    """Yield the pieces of a valid uncompressed body with every timestamp delta set to 0."""
    view, piece, position = memoryview(body), bytearray(), 0
    for _ in range(count):
        length, start = _read_varint(view, position)
        rest, position = _read_varint(view, start + 1)[1], start + length
        piece += _varint(position - rest + 2) + b"\0\0"
        if len(piece) + position - rest < _PIECE_BYTES:
            piece += view[rest:position]
        else:
            yield from (piece, view[rest:position])
            piece = bytearray()
    yield piece


def _read_varint(data: Buffer, position: int) -> tuple[int, int]:
    byte = data[position]
    value, shift = byte & 0x7F, 7
    while byte & 0x80:
        position += 1
        byte = data[position]
        if shift == 63 and byte > 1:
            raise ValueError("a varint exceeds 64 bits")
        value |= (byte & 0x7F) << shift
        shift += 7
    return (value >> 1) ^ -(value & 1), position + 1


def _varint(number: int) -> bytes:
    value = (number << 1) ^ (number >> 63)
    if value < 0x80:
        return value.to_bytes()
    encoded = bytearray()
    while value >= 0x80:
        encoded.append(value & 0x7F | 0x80)
        value >>= 7
    encoded.append(value)
    return bytes(encoded)
