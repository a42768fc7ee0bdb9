"""Verifies that a field's index contains every value in the log.

Extra entries only cost reads and are not errors. A part with missing entries is discarded and rebuilt.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable

from flyq.model.errors import OffsetOutOfRange
from flyq.model.index_fields import IndexField
from flyq.records.header import iter_headers
from flyq.secondary.field_index import AnyPiece
from flyq.secondary.fields import UNINDEXED, Extractor
from flyq.secondary.part import MAX_TERM, IndexDamaged
from flyq.secondary.partition_index import READ_BYTES, PartitionIndex
from flyq.storage.files.log_types import IndexGap

PAIRS_AT_ONCE = 200_000
"""The (term, offset) pairs held in memory at once, about 35 MB. The part is read once for each such chunk."""


def check_field(
    index: PartitionIndex, field: IndexField, offset: int, pace: Callable[[int], None], is_late: Callable[[], bool]
) -> tuple[list[IndexGap], int]:
    """Verify a field's index from `offset`, in a worker thread. Ranges that are not indexed yet are not errors.

    Returns the faulty ranges, and the offset to resume from if `is_late` stopped the check, or else -1. `pace` is
    called with the bytes read, and may raise. Raises `CorruptLog`, `LogClosed`, `StorageFailed`, `OSError`.
    """
    found: list[IndexGap] = []
    extractor = Extractor([field])
    while True:
        offset = max(offset, index.log.log_start_offset)
        piece = next((piece for piece in index.pieces(field.text) if piece.next_offset > offset), None)
        if piece is None:
            return found, -1
        try:
            offset = _check_lot(index, extractor, piece, max(offset, piece.base), pace)
        except IndexDamaged as error:
            if piece in index.pieces(field.text):  # otherwise the part was replaced and its file deleted
                found.append(IndexGap(piece.base, piece.next_offset, 0, str(error)))
                index.damaged(field.text, piece, str(error))
        if is_late():
            return found, offset


def _check_lot(
    index: PartitionIndex, extractor: Extractor, piece: AnyPiece, offset: int, pace: Callable[[int], None]
) -> int:
    """Verify one chunk of a part from `offset`, and return the offset to continue from. Raises `IndexDamaged`."""
    at, end = offset, piece.next_offset
    bases: list[int] = []
    lacking: set[tuple[bytes, int]] = set()
    while at < end and len(lacking) < PAIRS_AT_ONCE:
        try:
            read = index.log.read(at, READ_BYTES, index.log.high_watermark)
        except OffsetOutOfRange:
            return end  # the log start offset has advanced
        data = memoryview(read.data if read is not None else b"")
        if not data:
            break
        for position, header in iter_headers(data):
            if header.base_offset >= end or len(lacking) >= PAIRS_AT_ONCE:
                break
            (found,) = extractor.of_batch(data[position : position + header.size], header)
            bases.append(header.base_offset)
            lacking.update((term[:MAX_TERM], header.base_offset) for term in found.terms)
            lacking.discard((UNINDEXED, header.base_offset))  # older releases indexed every term instead
            at = header.next_offset
            pace(header.size)
    if not bases:
        return end
    for lot in index.lots(piece):
        for term, places in zip(*lot, strict=True):
            for place in (places,) if isinstance(places, int) else places:
                if bases[0] <= place < at:
                    lacking.discard((term, bases[bisect_right(bases, place) - 1]))
        pace(0)
    if lacking:
        first = min(base for _, base in lacking)
        raise IndexDamaged(f"{len(lacking)} values are missing from the index, starting at offset {first}")
    return at
