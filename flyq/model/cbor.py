"""Strict decoding of untrusted CBOR.

By default, cbor2 accepts tags that compile regular expressions or build cycles. This module limits depth and rejects
tags, indefinite lengths, duplicate or non-string map keys, and trailing bytes. Cost depends only on the input's length,
which callers limit, and never on declared lengths.
"""

from __future__ import annotations

import io
from typing import Any, NoReturn

from cbor2 import CBORDecoder, CBORError, dumps

from flyq.model.errors import MalformedCbor
from flyq.model.limits import KIB, MAX_CBOR_DEPTH

# Every tag that cbor2 gives a meaning to; others reach the tag hook. A test looks for new ones.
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


_REFUSE = dict.fromkeys(KNOWN_TAGS, _refuse_tag)  # any other mapping takes cbor2 a third longer, at each decoder

_READ_SIZE = 64 * KIB
"""What the decoder takes from the stream at once, and gives back what it has not used: by its own 4 KiB, a batch of a
thousand values of a KiB takes it a sixth longer."""

encode = dumps
"""Encode plain values (maps, arrays, strings, bytes, ints, floats, booleans, null) in definite form."""


def decode(data: bytes | bytearray | memoryview, *, max_depth: int = MAX_CBOR_DEPTH, immutable: bool = False) -> Any:
    """The one CBOR item that `data` holds, with tuples for arrays if `immutable`. Raises `MalformedCbor`."""
    stream = io.BytesIO(data)
    value = decode_next(stream, max_depth=max_depth, immutable=immutable)
    if stream.tell() != len(data):
        raise MalformedCbor(f"{len(data) - stream.tell()} bytes follow the CBOR item")
    return value


def decode_next(stream: io.BytesIO, *, max_depth: int, immutable: bool = False) -> Any:
    """The CBOR item at the stream's position, which is behind it afterwards. Raises `MalformedCbor`.

    It says something about the bytes only: `max_depth` is counted and lengths are believed as far as there are bytes,
    so a lack of stack or memory is this process's own and comes out as it is."""
    decoder = CBORDecoder(
        stream,
        read_size=_READ_SIZE,
        tag_hook=_refuse_tag,
        semantic_decoders=_REFUSE,
        max_depth=max_depth,
        allow_indefinite=False,
        allow_duplicate_keys=False,
        strict_hashable_types=True,
    )
    try:
        return decoder.decode(immutable=immutable)
    except MalformedCbor:
        raise
    except (CBORError, ValueError, TypeError, OverflowError) as error:
        raise MalformedCbor(f"not a strict CBOR item: {error}") from None


def array_length(data: bytes | bytearray | memoryview, at: int) -> int | None:
    """Entries of the definite array that starts at `at`, as its head says; None when something else starts there.
    Lets a reader refuse a count before the entries are made."""
    if at >= len(data) or data[at] >> 5 != 4:
        return None
    short = data[at] & 31
    if short < 24:
        return short
    width = {24: 1, 25: 2, 26: 4, 27: 8}.get(short)
    return None if width is None else int.from_bytes(data[at + 1 : at + 1 + width], "big")
