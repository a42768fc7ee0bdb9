"""Checks the record headers in a large batch body against the limits, before the body is decoded.

A body is encoded in CBOR and stores the headers of all its records together, as the headers column.
"""

from __future__ import annotations

from flyq.host.filesystem import Buffer
from flyq.model.errors import CorruptBatch
from flyq.model.limits import MAX_HEADER_PAIRS_PER_BATCH, MAX_HEADERS_PER_RECORD

_NULL = 0xF6
_PAIR = 0x82  # the first byte of a CBOR array with two items
_BYTES, _TEXT, _ARRAY = 2, 3, 4  # CBOR major types
_WIDTHS = {24: 1, 25: 2, 26: 4, 27: 8}  # CBOR additional information -> size in bytes of the length that follows


def check_header_column(body: Buffer, position: int, records: int) -> None:
    """Raise `CorruptBatch` if the headers column at `position` is malformed or exceeds the header limits.

    The column is null or an array of `records` entries, each null or an array of `[text, bytes or null]` pairs.
    """
    if position >= len(body) or body[position] == _NULL:
        return
    count, position = _read_cbor_length(body, position, _ARRAY)
    if count != records:
        raise CorruptBatch(f"the headers column declares {count} entries, but the batch has {records} records")
    pairs = 0
    for _ in range(records):
        if body[position : position + 1] == b"\xf6":
            position += 1
            continue
        count, position = _read_cbor_length(body, position, _ARRAY)
        pairs += count
        if count > MAX_HEADERS_PER_RECORD or pairs > MAX_HEADER_PAIRS_PER_BATCH:
            raise CorruptBatch(
                f"too many headers: {count} in one record (limit {MAX_HEADERS_PER_RECORD}), at least {pairs} in the "
                f"batch (limit {MAX_HEADER_PAIRS_PER_BATCH})"
            )
        for _ in range(count):
            position = _skip_pair(body, position)


def _skip_pair(body: Buffer, position: int) -> int:
    if position >= len(body) or body[position] != _PAIR:
        raise CorruptBatch("the headers column must contain only [name, value] pairs")
    size, position = _read_cbor_length(body, position + 1, _TEXT)
    position += size
    if position < len(body) and body[position] == _NULL:
        return position + 1
    size, position = _read_cbor_length(body, position, _BYTES)
    return position + size


def _read_cbor_length(body: Buffer, position: int, major: int) -> tuple[int, int]:
    """Return the length that the CBOR item at `position` declares, and the position of the item's content."""
    if position >= len(body) or body[position] >> 5 != major:
        raise CorruptBatch("the headers column must contain only [name, value] pairs")
    additional_info = body[position] & 31
    if additional_info < 24:
        return additional_info, position + 1
    width = _WIDTHS.get(additional_info)
    if width is None or position + 1 + width > len(body):
        raise CorruptBatch("the headers column is truncated or is not definite-length CBOR")
    return int.from_bytes(body[position + 1 : position + 1 + width], "big"), position + 1 + width
