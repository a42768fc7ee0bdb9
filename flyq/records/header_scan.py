"""Checks the headers column of a large body against the limits before it is decoded."""

from __future__ import annotations

from flyq.host.filesystem import Buffer
from flyq.model.errors import CorruptBatch
from flyq.model.limits import MAX_HEADER_PAIRS_PER_BATCH, MAX_HEADERS_PER_RECORD

_NULL = 0xF6
_PAIR = 0x82
_BYTES, _TEXT, _ARRAY = 2, 3, 4
_WIDTHS = {24: 1, 25: 2, 26: 4, 27: 8}


def check_header_column(body: Buffer, at: int, records: int) -> None:
    """Raise `CorruptBatch` if the headers column at position `at` is malformed or exceeds the header limits.

    The column is null or an array of `records` entries, each null or an array of `[text, bytes or null]` pairs.
    """
    if at >= len(body) or body[at] == _NULL:
        return
    count, at = _head(body, at, _ARRAY)
    if count != records:
        raise CorruptBatch(f"the headers column declares {count} entries, but the batch has {records} records")
    pairs = 0
    for _ in range(records):
        if body[at : at + 1] == b"\xf6":
            at += 1
            continue
        count, at = _head(body, at, _ARRAY)
        pairs += count
        if count > MAX_HEADERS_PER_RECORD or pairs > MAX_HEADER_PAIRS_PER_BATCH:
            raise CorruptBatch(
                f"too many headers: {count} in one record (limit {MAX_HEADERS_PER_RECORD}), at least {pairs} in the "
                f"batch (limit {MAX_HEADER_PAIRS_PER_BATCH})"
            )
        for _ in range(count):
            at = _skip_pair(body, at)


def _skip_pair(body: Buffer, at: int) -> int:
    if at >= len(body) or body[at] != _PAIR:
        raise CorruptBatch("the headers column must contain only [name, value] pairs")
    size, at = _head(body, at + 1, _TEXT)
    at += size
    if at < len(body) and body[at] == _NULL:
        return at + 1
    size, at = _head(body, at, _BYTES)
    return at + size


def _head(body: Buffer, at: int, major: int) -> tuple[int, int]:
    """Return the argument of the CBOR head at `at` and the position after it."""
    if at >= len(body) or body[at] >> 5 != major:
        raise CorruptBatch("the headers column must contain only [name, value] pairs")
    short = body[at] & 31
    if short < 24:
        return short, at + 1
    width = _WIDTHS.get(short)
    if width is None or at + 1 + width > len(body):
        raise CorruptBatch("the headers column is truncated or is not definite-length CBOR")
    return int.from_bytes(body[at + 1 : at + 1 + width], "big"), at + 1 + width
