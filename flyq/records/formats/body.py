"""The columnar body of FlyQ's own record batch format (`magic = 3`).

The body is one CBOR array `[timestamps, keys, values, headers, offsets]`:

- timestamps: null (all equal base_timestamp) or little-endian i64 deltas in ms from base_timestamp
- keys: null (no record has a key) or an array of byte strings and nulls
- values: an array of byte strings and nulls (null = tombstone)
- headers: null or an array of (null or `[[name, value], ...]`)
- offsets: null (consecutive offsets) or increasing little-endian i32 deltas from base_offset (a compacted batch)

cbor2 encodes and decodes a whole column in one C call, which avoids a Python loop over the records.
"""

from __future__ import annotations

import io
import struct
import sys
from array import array
from collections.abc import Iterator, Sequence
from itertools import pairwise, repeat
from typing import Annotated, Any, cast

import msgspec

from flyq.host.filesystem import Buffer
from flyq.model.cbor import array_length, decode, decode_next, encode
from flyq.model.errors import CorruptBatch, MalformedCbor
from flyq.model.limits import KIB, MAX_HEADERS_PER_RECORD
from flyq.records.formats.header_scan import check_header_column
from flyq.records.message import Headers

_BYTES_OR_NULL = {bytes, type(None)}
_BYTES, ARRAY = 2, 4  # major types of CBOR
_BODY_HEAD = b"\x85"  # CBOR head of a five-element array
_NULL = 0xF6
_I32_SIZE = 4
_I64 = struct.Struct("<q")
_MAX_UNSCANNED_BYTES = 256 * KIB
"""A headers column up to this size is decoded without first calling `check_header_column`. That is safe because the
decoded column takes at most 60 times its encoded size in memory."""


class Columns(msgspec.Struct):
    """A decoded body. Each column has one entry per record, or is None as described in the module docstring."""

    timestamps: array[int] | None
    keys: list[bytes | None] | None
    values: list[bytes | None]
    headers: list[Headers | None] | None
    offsets: array[int] | None


_RecordHeaders = Annotated[tuple[tuple[str, bytes | None], ...], msgspec.Meta(max_length=MAX_HEADERS_PER_RECORD)]


class _Body(msgspec.Struct, array_like=True):
    """The column types, for msgspec to check without a Python loop."""

    timestamps: bytes | None
    keys: list[bytes | None] | None
    values: list[bytes | None]
    headers: list[_RecordHeaders | None] | None
    offsets: bytes | None


def _check_types(columns: object) -> _Body:
    # Without `builtin_types`, msgspec would accept text where bytes are required, and decode it as Base64.
    return msgspec.convert(columns, _Body, builtin_types=(bytes,))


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


def decode_body(body: Buffer, record_count: int) -> Columns:
    """Decode an uncompressed body of `record_count` records. Raises `CorruptBatch`.

    Column lengths, nesting and header counts are limited, so that a small body cannot exhaust the reader's memory.
    """
    if not body or body[0] != _BODY_HEAD[0]:
        raise CorruptBatch("a batch body must be an array of five columns")
    if len(body) <= _MAX_UNSCANNED_BYTES and (columns := _decode_small_body(body, record_count)) is not None:
        return columns
    stream = io.BytesIO(body)
    stream.seek(1)
    try:
        timestamps = _decode_column(body, stream, record_count, depth=0)
        keys = _decode_column(body, stream, record_count, depth=1)
        values = _decode_column(body, stream, record_count, depth=1)
        if len(body) - stream.tell() > _MAX_UNSCANNED_BYTES + _I32_SIZE * record_count:
            check_header_column(body, stream.tell(), record_count)
        headers = _decode_column(body, stream, record_count, depth=3)
        offsets = _decode_column(body, stream, record_count, depth=0)
    except MalformedCbor as error:
        raise CorruptBatch(f"a batch body is not valid: {error}") from None
    if stream.tell() != len(body):
        raise CorruptBatch(f"{len(body) - stream.tell()} bytes follow the columns of a batch body")
    return Columns(
        _unpack("timestamps", "q", timestamps, record_count),
        None if keys is None else _check_byte_strings("keys", keys, record_count),
        _check_byte_strings("values", values, record_count),
        None if headers is None else _headers(headers, record_count),
        _offsets(offsets, record_count),
    )


def _decode_small_body(body: Buffer, count: int) -> Columns | None:
    """Decode all columns in one call. Return None if they must be decoded one by one to diagnose an error."""
    try:
        # `immutable` decodes arrays as tuples, which cost the garbage collector less than lists.
        decoded = _check_types(decode(body, max_depth=4, immutable=True))
    except (MalformedCbor, msgspec.ValidationError):
        return None
    keys, values, headers = decoded.keys, decoded.values, cast("list[Headers | None] | None", decoded.headers)
    for column in (keys, values, headers):
        if column is not None and len(column) != count:
            return None
    timestamps = None if decoded.timestamps is None else _unpack("timestamps", "q", decoded.timestamps, count)
    return Columns(
        timestamps, keys, values, headers, None if decoded.offsets is None else _offsets(decoded.offsets, count)
    )


def _decode_column(body: Buffer, stream: io.BytesIO, count: int, *, depth: int) -> Any:
    """Decode the next column, nested at most `depth` arrays deep. Most columns are null and skip the decoder."""
    position = stream.tell()
    if position < len(body) and body[position] == _NULL:
        stream.seek(position + 1)
        return None
    declared = array_length(body, position)
    if declared is not None and (depth == 0 or declared != count):
        raise CorruptBatch(f"a column declares {declared} entries, but the batch has {count} records")
    return decode_next(stream, max_depth=max(depth, 1))


def _pack(code: str, deltas: Sequence[int] | None) -> bytes | None:
    if deltas is None:
        return None
    column = array(code, deltas)
    if sys.byteorder == "big":
        column.byteswap()
    return column.tobytes()


def _unpack(name: str, code: str, column: Any, count: int) -> array[int] | None:
    if column is None:
        return None
    result: array[int] = array(code)
    if type(column) is not bytes or len(column) != count * result.itemsize:
        raise CorruptBatch(f"the {name} column does not contain {count} entries")
    result.frombytes(column)
    if sys.byteorder == "big":
        result.byteswap()
    return result


def _check_byte_strings(name: str, column: Any, count: int) -> list[bytes | None]:
    if type(column) is not list or len(column) != count:
        raise CorruptBatch(f"the {name} column does not contain {count} entries")
    if not set(map(type, column)) <= _BYTES_OR_NULL:
        raise CorruptBatch(f"the {name} column must contain only byte strings and nulls")
    return column


def _offsets(column: Any, count: int) -> array[int] | None:
    deltas = _unpack("offsets", "i", column, count)
    if deltas is not None and any(a >= b for a, b in pairwise(deltas)):
        raise CorruptBatch("the offsets column is not strictly increasing")
    return deltas


def _headers(column: Any, count: int) -> list[Headers | None]:
    if type(column) is not list or len(column) != count:
        raise CorruptBatch(f"the headers column does not contain {count} entries")
    try:
        return cast("list[Headers | None]", _check_types((None, None, [], column, None)).headers)
    except msgspec.ValidationError:
        raise CorruptBatch("the headers column must contain only [name, value] pairs") from None
