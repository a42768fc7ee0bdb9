"""The body of a batch in Kafka's format (`magic = 2`): records, one after another.

A record consists of its length, an unused attributes byte, timestamp delta, offset delta, key, value, header count
and the headers' names and values. Numbers are zigzag varints. A byte string is prefixed by its length (-1 for null).
"""

from __future__ import annotations

from array import array
from collections.abc import Iterator, Sequence
from itertools import repeat
from typing import NamedTuple

from flyq.host.filesystem import Buffer
from flyq.model.errors import CorruptBatch
from flyq.model.limits import KIB, MAX_HEADER_PAIRS_PER_BATCH
from flyq.records.formats.body import Columns
from flyq.records.message import Headers

_NEGATIVE = 1
"""The sign bit in the first byte of a zigzag varint."""
_PIECE_BYTES = 256 * KIB


class Scan(NamedTuple):
    """What validation needs to know about a well-formed body, in Kafka's format or FlyQ's."""

    largest_timestamp_delta: int
    keyless: Sequence[int] = ()
    """The indexes of the records without a key. Filled only if the scan was told that records must have keys."""
    sequential: bool = True
    """Whether the offset deltas are 0, 1, 2 and so on."""


def scan_body(body: Buffer, count: int, keyed: bool) -> Scan:
    """Check the structure of an uncompressed body without copying its records. Raises `CorruptBatch`.

    With `keyed`, which means that records must have keys, the result also lists the records without a key.
    """
    largest, keyless, sequential = -(2**63), array("i"), True
    position = header_count = number = 0
    try:
        for number in range(count):
            length, start = _read_int(body, position)
            timestamp, position = _read_varint(body, start + 1)
            if timestamp > largest:
                largest = timestamp
            offset, position = _read_int(body, position)
            if offset != number:
                sequential = False
            if keyed and body[position] & _NEGATIVE:
                keyless.append(number)
            position = _skip_bytes(body, _skip_bytes(body, position))
            if body[position]:
                headers, position = _skip_headers(body, position, MAX_HEADER_PAIRS_PER_BATCH - header_count)
                header_count += headers
            else:
                position += 1
            if position - start != length:
                raise ValueError(f"it declares {length} bytes, but has {position - start}")
    except IndexError:
        raise CorruptBatch(f"record {number} of {count} is truncated") from None
    except ValueError as error:
        raise CorruptBatch(f"record {number} is not valid: {error}") from None
    if position > len(body):
        raise CorruptBatch(f"record {number} of {count} is truncated")
    if position < len(body):
        raise CorruptBatch(f"{len(body) - position} bytes follow the last record")
    return Scan(largest, keyless, sequential)


def renumber_records(body: Buffer, count: int) -> Iterator[Buffer]:
    """Yield the pieces of a valid uncompressed body, with its offset deltas rewritten to 0, 1, 2 and so on."""
    view, position = memoryview(body), 0
    for number in range(count):
        length, start = _read_int(body, position)
        offset_at = _read_varint(body, start + 1)[1]
        key_at, offset, position = _read_int(body, offset_at)[1], _varint(number), start + length
        yield _varint(length - (key_at - offset_at) + len(offset)) + view[start:offset_at] + offset
        yield view[key_at:position]


def decode_body(body: Buffer, count: int, last_offset_delta: int) -> Columns:
    """Decode an uncompressed body of `count` records. Raises `CorruptBatch`.

    As in Kafka's Java client, invalid UTF-8 in a header name is replaced with U+FFFD.
    """
    data = bytes(body)
    timestamps, offsets = array("q"), array("i")
    keys: list[bytes | None] = []
    values: list[bytes | None] = []
    headers: list[Headers | None] = []
    position, header_count, previous = 0, 0, -1
    try:
        for _ in range(count):
            length, start = _read_varint(data, position)
            timestamp, position = _read_varint(data, start + 1)
            offset, position = _read_varint(data, position)
            if not previous < offset <= last_offset_delta:
                raise ValueError(f"offset delta {offset} is not in the range {previous + 1} to {last_offset_delta}")
            key, position = _read_bytes(data, position)
            value, position = _read_bytes(data, position)
            record_headers, position = _read_headers(data, position, MAX_HEADER_PAIRS_PER_BATCH - header_count)
            if position - start != length:
                raise ValueError(f"it declares {length} bytes, but has {position - start}")
            header_count += len(record_headers)
            previous = offset
            timestamps.append(timestamp)
            offsets.append(offset)
            keys.append(key)
            values.append(value)
            headers.append(record_headers or None)
    except IndexError:
        raise CorruptBatch(f"record {len(values)} of {count} is truncated") from None
    except ValueError as error:
        raise CorruptBatch(f"record {len(values)} is not valid: {error}") from None
    if position != len(data):
        raise CorruptBatch(f"{len(data) - position} bytes follow the last record")
    return Columns(
        timestamps if any(timestamps) else None,
        None if keys.count(None) == count else keys,
        values,
        headers if header_count else None,
        None if count == last_offset_delta + 1 else offsets,
    )


def encode_body(columns: Columns) -> bytearray:
    """Encode columns as an uncompressed body."""
    body = bytearray()
    for timestamp, offset, key, value, headers in zip(
        columns.timestamps or repeat(0),
        columns.offsets or range(len(columns.values)),
        columns.keys or repeat(None),
        columns.values,
        columns.headers or repeat(None),
        strict=False,
    ):
        fields = [
            b"\0",
            _varint(timestamp),
            _varint(offset),
            _length_prefixed(key),
            _length_prefixed(value),
            _varint(len(headers or ())),
        ]
        for name, content in headers or ():
            fields += (_length_prefixed(name.encode()), _length_prefixed(content))
        body += _length_prefixed(b"".join(fields))
    return body


def select_records(body: Buffer, kept: Sequence[int]) -> bytearray:
    """Copy the records with the increasing indexes `kept` out of a valid uncompressed body, byte for byte."""
    selected, wanted, position = bytearray(), set(kept), 0
    for number in range(kept[-1] + 1):
        length, start = _read_varint(body, position)
        if number in wanted:
            selected += body[position : start + length]
        position = start + length
    return selected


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


def _read_int(data: Buffer, position: int) -> tuple[int, int]:
    """Read a varint of at most five bytes, the most that Kafka's Java client accepts for a 32-bit field."""
    value = data[position]
    if value < 0x80:
        return (value >> 1) ^ -(value & 1), position + 1
    if data[position + 1] < 0x80:
        value = value & 0x7F | data[position + 1] << 7
        return (value >> 1) ^ -(value & 1), position + 2
    value, end = _read_varint(data, position)
    if end - position > 5:
        raise ValueError("a varint exceeds 32 bits")
    return value, end


def _skip_bytes(data: Buffer, position: int) -> int:
    """Return the position after the byte string at `position`. The result may be beyond the end of `data`."""
    first = data[position]
    if first == 1:  # null
        return position + 1
    if not first & _NEGATIVE:
        if first < 0x80:
            return position + 1 + (first >> 1)
        if (second := data[position + 1]) < 0x80:
            return position + 2 + ((first & 0x7F) >> 1 | second << 6)
    length, position = _read_int(data, position)
    if length < -1:
        raise ValueError(f"a field declares {length} bytes")
    return position + max(length, 0)


def _skip_headers(data: Buffer, position: int, limit: int) -> tuple[int, int]:
    count, position = _read_int(data, position)
    if not 0 <= count <= limit:
        raise ValueError(f"it declares {count} headers; a batch can have 0 to {MAX_HEADER_PAIRS_PER_BATCH} in total")
    for _ in range(count):
        if data[position] & _NEGATIVE:
            raise ValueError("a header name is null")
        position = _skip_bytes(data, _skip_bytes(data, position))
    return count, position


def _read_bytes(data: bytes, position: int) -> tuple[bytes | None, int]:
    length, position = _read_varint(data, position)
    if length == -1:
        return None, position
    if not 0 <= length <= len(data) - position:
        raise ValueError(f"a field declares {length} bytes, and {len(data) - position} remain")
    return data[position : position + length], position + length


def _read_headers(data: bytes, position: int, limit: int) -> tuple[Headers, int]:
    if not data[position]:
        return (), position + 1
    count, position = _read_varint(data, position)
    if not 0 <= count <= limit:
        raise ValueError(f"it declares {count} headers; a batch can have 0 to {MAX_HEADER_PAIRS_PER_BATCH} in total")
    headers = []
    for _ in range(count):
        name, position = _read_bytes(data, position)
        if name is None:
            raise ValueError("a header name is null")
        value, position = _read_bytes(data, position)
        headers.append((name.decode(errors="replace"), value))
    return tuple(headers), position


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


def _length_prefixed(data: bytes | None) -> bytes:
    return b"\x01" if data is None else _varint(len(data)) + data
