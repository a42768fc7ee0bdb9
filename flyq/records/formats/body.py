"""The columnar body of FlyQ's own record batch format (`magic = 3`).

The body is one CBOR array `[timestamps, keys, values, headers, offsets]`:

- timestamps: null (all equal base_timestamp) or little-endian i64 deltas in ms from base_timestamp
- keys: null (no record has a key) or an array of byte strings and nulls
- values: an array of byte strings and nulls (null = tombstone)
- headers: null or an array of (null or `[[name, value], ...]`)
- offsets: null (consecutive offsets) or increasing little-endian i32 deltas from base_offset (a compacted batch)

cbor2 encodes a whole column in one C call, which avoids a Python loop over the records. `walker.py` reads bodies.
"""

from __future__ import annotations

import struct
import sys
from array import array
from collections.abc import Iterator, Sequence
from itertools import repeat

import msgspec

from flyq.host.filesystem import Buffer
from flyq.model.cbor import encode
from flyq.records.message import Headers

_BYTES, ARRAY = 2, 4  # major types of CBOR
_BODY_HEAD = b"\x85"  # CBOR head of a five-element array
_NULL = 0xF6
_I64 = struct.Struct("<q")


class Columns(msgspec.Struct):
    """A decoded body. Each column has one entry per record, or is None as described in the module docstring."""

    timestamps: array[int] | None
    keys: list[bytes | None] | None
    values: list[bytes | None]
    headers: list[Headers | None] | None
    offsets: array[int] | None


def encode_body(
    timestamps: Sequence[int] | None,
    keys: Sequence[bytes | None] | None,
    values: Sequence[bytes | None],
    headers: Sequence[Headers | None] | None,
    offsets: Sequence[int] | None = None,
) -> bytes:
    """Encode the columns as CBOR. `timestamps` and `offsets` are deltas."""
    return encode([_pack("q", timestamps), keys, values, headers, _pack("i", offsets)])


def body_parts(
    timestamps: Sequence[int] | None,
    keys: Sequence[bytes | None] | None,
    values: Sequence[bytes],
    headers: Sequence[Headers | None] | None,
    offsets: Sequence[int] | None = None,
) -> list[bytes]:
    """Like `encode_body`, but return pieces that reference the values, so that large values are copied only once.

    No value may be None.
    """
    parts = [b""] * (2 * len(values))
    parts[0::2] = map(BYTES_HEADS.__getitem__, map(len, values))
    parts[1::2] = values
    prefix = _BODY_HEAD + encode(_pack("q", timestamps)) + encode(keys) + item_head(ARRAY, len(values))
    return [prefix, *parts, encode(headers) + encode(_pack("i", offsets))]


def timestamp_deltas(body: Buffer, count: int) -> Iterator[int]:
    """Yield the timestamp deltas of a valid uncompressed body without decoding its other columns."""
    if body[1] == _NULL:
        return repeat(0, count)
    start = _timestamps_start(body)
    return (delta for (delta,) in _I64.iter_unpack(bytes(body[start : start + _I64.size * count])))


def without_timestamps(body: Buffer, count: int) -> Iterator[Buffer]:
    """Yield the pieces of a valid uncompressed body, replacing its non-null timestamps column with null."""
    yield _BODY_HEAD + bytes([_NULL])
    yield memoryview(body)[_timestamps_start(body) + _I64.size * count :]


def _timestamps_start(body: Buffer) -> int:
    additional_info = body[1] & 0x1F
    return 2 if additional_info < 24 else 2 + (1 << additional_info - 24)


def item_head(major: int, argument: int) -> bytes:
    """Encode the head of a CBOR item (its major type and its length or value) in the shortest form."""
    if argument < 24:
        return bytes([major << 5 | argument])
    additional_info, width = next((s, w) for s, w in ((24, 1), (25, 2), (26, 4), (27, 8)) if argument < 1 << 8 * w)
    return bytes([major << 5 | additional_info]) + argument.to_bytes(width, "big")


class _Heads(dict[int, bytes]):
    """A bounded cache of CBOR byte string heads, by string length."""

    def __missing__(self, length: int) -> bytes:
        head = item_head(_BYTES, length)
        if len(self) < 10_000:
            self[length] = head
        return head


BYTES_HEADS = _Heads()


def _pack(code: str, deltas: Sequence[int] | None) -> bytes | None:
    if deltas is None:
        return None
    column = array(code, deltas)
    if sys.byteorder == "big":
        column.byteswap()
    return column.tobytes()
