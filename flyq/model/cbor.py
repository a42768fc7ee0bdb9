"""Strict decoding of untrusted CBOR.

By default, cbor2 accepts tags that compile regular expressions or build cycles. This module limits depth and rejects
tags, indefinite lengths, duplicate or non-string map keys, and trailing bytes. The cost of decoding depends only on the
input's size, which callers limit, and never on the lengths that the input declares.
"""

from __future__ import annotations

import io
from collections.abc import Callable, Iterable, Iterator
from itertools import repeat
from typing import Any, NoReturn, TypeAlias

from cbor2 import CBORDecoder, CBOREncoder, CBORError, CBORSimpleValue, dumps, undefined

from flyq.model.errors import MalformedCbor
from flyq.model.limits import KIB, MAX_CBOR_DEPTH

# Every tag that cbor2 interprets itself; the others reach the tag hook. A test fails if cbor2 adds a tag.
KNOWN_TAGS = (
    0,
    1,
    2,
    3,
    4,
    5,
    25,
    28,
    29,
    30,
    35,
    36,
    37,
    52,
    54,
    100,
    256,
    258,
    260,
    261,
    1004,
    43000,
    55799,
)


def _refuse_tag(*_: Any) -> NoReturn:
    raise MalformedCbor("CBOR tags are not allowed here")


# This must be a plain dict: any other mapping type makes each `CBORDecoder` a third slower.
_REFUSING_DECODERS = dict.fromkeys(KNOWN_TAGS, _refuse_tag)

_READ_SIZE = 64 * KIB
"""How much the decoder reads from the stream at once; it seeks back over the unused part. With cbor2's default of
4 KiB, decoding a batch of 1,000 values of 1 KiB takes a sixth longer."""

_idle_decoders: list[tuple[CBORDecoder, io.BytesIO]] = []
"""Decoders that have read a whole input without an error, with their streams. Creating one costs half as much as
decoding a request, and giving it another stream a fifth."""
_MAX_REUSE_BYTES = 4 * KIB
"""An idle decoder keeps its last input alive."""
_DECODING_ERRORS = (CBORError, ValueError, TypeError, OverflowError)

_LENGTH_BYTES = {24: 1, 25: 2, 26: 4, 27: 8}
"""The size of the length that follows an item's first byte, by that byte's additional information."""

encode = dumps
"""Encode plain values (maps, arrays, strings, bytes, ints, floats, booleans, null) with definite lengths."""


class LazyArray:
    """An array for `encode_pieces`, which calls `convert` on each item only when it reaches that item."""

    def __init__(self, items: Iterable[Any], convert: Callable[[Any], Any] = lambda item: item) -> None:
        self.items = list(items)
        self.convert = convert


class Encoded(bytes):
    """An item of a `LazyArray` that is already CBOR."""


def spliced_array(before: list[Any], item: bytes, after: list[Any]) -> Encoded:
    """Encode an array of fewer than 24 items, of which `item` is already CBOR."""
    length = len(before) + 1 + len(after)
    assert length < 24  # so that each array's head is one byte
    return Encoded(b"%c%b%b%b" % (0x80 + length, encode(before)[1:], item, encode(after)[1:] if after else b""))


def encode_pieces(value: Any) -> Iterator[bytes]:
    """Like `encode`, but with a piece for each item of a `LazyArray`. Only a `LazyArray` can contain another."""
    if not isinstance(value, LazyArray):
        yield value if isinstance(value, Encoded) else encode(value)
        return
    head = io.BytesIO()
    CBOREncoder(head).encode_length(4, len(value.items))  # major type 4 is an array
    yield head.getvalue()
    for item in value.items:
        yield from encode_pieces(value.convert(item))


def decode(data: bytes | bytearray | memoryview, *, max_depth: int = MAX_CBOR_DEPTH, immutable: bool = False) -> Any:
    """Decode exactly one CBOR item, with tuples for arrays if `immutable`. Raises `MalformedCbor`."""
    size = len(data)
    is_reusable = size <= _MAX_REUSE_BYTES and max_depth == MAX_CBOR_DEPTH
    try:
        decoder, stream = pair = _idle_decoders.pop() if is_reusable else _new_pair(max_depth)
    except IndexError:  # all are in use
        decoder, stream = pair = _new_pair(max_depth)
    io.BytesIO.__init__(stream, data)  # replaces the contents, without copying `bytes`
    try:
        value = decoder.decode(immutable=immutable)
    except _DECODING_ERRORS as error:
        raise _malformed(error) from None
    if stream.tell() != size:
        raise _trailing_bytes(size - stream.tell())
    if is_reusable:
        _idle_decoders.append(pair)
    return value


def _new_pair(max_depth: int) -> tuple[CBORDecoder, io.BytesIO]:
    stream = io.BytesIO()
    return _new_decoder(stream, max_depth), stream


def is_simple_value(value: object) -> bool:
    """Whether `value` is one of the decoded CBOR values that Python has no type for."""
    return value is undefined or isinstance(value, CBORSimpleValue)


def _trailing_bytes(count: int) -> MalformedCbor:
    return MalformedCbor(f"{count} bytes follow the CBOR item")


Layout: TypeAlias = "Callable[[Any], Any] | list[Layout] | dict[int, Layout] | None"
"""How `decode_pieces` treats an item. None decodes it at once, and a function then also converts it. For an array, a
list holds the layout of all its items, and a dict the layouts by position."""


def decode_pieces(data: bytes, layout: Layout) -> Any:
    """Like `decode`, but in the pieces that `layout` describes, because decoding one piece never releases the GIL."""
    stream = io.BytesIO(data)
    value = _next_pieces(data, stream, layout, MAX_CBOR_DEPTH)
    if stream.tell() != len(data):
        raise _trailing_bytes(len(data) - stream.tell())
    return value


def _next_pieces(data: bytes, stream: io.BytesIO, layout: Layout, depth: int) -> Any:
    start = stream.tell()
    if not isinstance(layout, list | dict) or (length := array_length(data, start)) is None:
        value = decode_next(stream, max_depth=depth)
        return layout(value) if callable(layout) else value
    if stream.seek(start + 1 + _LENGTH_BYTES.get(data[start] & 31, 0)) + length > len(data):
        raise MalformedCbor("a CBOR array is truncated")
    layouts = repeat(layout[0], length) if isinstance(layout, list) else map(layout.get, range(length))
    return [_next_pieces(data, stream, item, depth - 1) for item in layouts]


def decode_next(stream: io.BytesIO, *, max_depth: int, immutable: bool = False) -> Any:
    """Decode the CBOR item at the stream's position, and advance past it. Raises `MalformedCbor`.

    `RecursionError` and `MemoryError` propagate unchanged. Depth is limited and allocations are bounded by the input's
    size, so these errors indicate a problem in this process, not malformed data.
    """
    decoder = _new_decoder(stream, max_depth)
    try:
        return decoder.decode(immutable=immutable)
    except _DECODING_ERRORS as error:
        raise _malformed(error) from None


def _malformed(error: Exception) -> MalformedCbor:
    return error if isinstance(error, MalformedCbor) else MalformedCbor(f"not a strict CBOR item: {error}")


def _new_decoder(stream: io.BytesIO, max_depth: int) -> CBORDecoder:
    return CBORDecoder(
        stream,
        read_size=_READ_SIZE,
        tag_hook=_refuse_tag,
        semantic_decoders=_REFUSING_DECODERS,
        max_depth=max_depth,
        allow_indefinite=False,
        allow_duplicate_keys=False,
        strict_hashable_types=True,
    )


def array_length(data: bytes | bytearray | memoryview, position: int) -> int | None:
    """Return the declared length of the array at `position`, or None if no definite-length array starts there.

    This lets a caller reject a length before any entries are decoded.
    """
    if position >= len(data) or data[position] >> 5 != 4:
        return None
    additional_info = data[position] & 31
    if additional_info < 24:
        return additional_info
    width = _LENGTH_BYTES.get(additional_info)
    return None if width is None else int.from_bytes(data[position + 1 : position + 1 + width], "big")
