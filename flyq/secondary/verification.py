"""Verifies that the secondary index of a record field contains every value that the field has in the log.

An index consists of parts, each of which covers a range of offsets. A term is an indexed value. Extra entries only cost
reads and are not errors. A part with missing entries is discarded and rebuilt.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable

from flyq.model.errors import OffsetOutOfRange
from flyq.model.index_fields import IndexField
from flyq.records.header import iter_headers
from flyq.secondary.field_index import AnyPart
from flyq.secondary.fields import UNINDEXED, Extractor
from flyq.secondary.part import MAX_TERM, IndexDamaged
from flyq.secondary.partition_index import READ_BYTES, PartitionIndex
from flyq.storage.files.log_types import IndexGap

MAX_PAIRS_IN_MEMORY = 200_000
"""The number of (term, offset) pairs in a chunk, about 35 MB. The whole index part is read to verify each chunk."""


def check_field(
    index: PartitionIndex,
    field: IndexField,
    offset: int,
    pace: Callable[[int], None],
    deadline_passed: Callable[[], bool],
) -> tuple[list[IndexGap], int]:
    """Verify a field's index from `offset`, in a worker thread. Ranges that are not indexed yet are not errors.

    Returns the faulty ranges and the offset to resume from. That offset is -1 unless `deadline_passed` ended the check.
    `pace` is a throttling callback: it is called with the bytes read, and may raise.

    Raises `CorruptLog`, `LogClosed`, `StorageFailed`, `OSError`.
    """
    found: list[IndexGap] = []
    extractor = Extractor([field], index.decoder)
    while True:
        offset = max(offset, index.log.log_start_offset)
        part = next((part for part in index.parts(field.text) if part.next_offset > offset), None)
        if part is None:
            return found, -1
        try:
            offset = _check_chunk(index, extractor, part, max(offset, part.base), pace)
        except IndexDamaged as error:
            if part in index.parts(field.text):  # otherwise the part was replaced and its file deleted
                found.append(IndexGap(part.base, part.next_offset, 0, str(error)))
                index.discard_damaged(field.text, part, str(error))
        if deadline_passed():
            return found, offset


def _check_chunk(
    index: PartitionIndex, extractor: Extractor, part: AnyPart, offset: int, pace: Callable[[int], None]
) -> int:
    """Verify one chunk of a part from `offset`, and return the offset to continue from. Raises `IndexDamaged`."""
    next_to_check, end = offset, part.next_offset
    bases: list[int] = []
    # `missing` first collects each (term, batch base offset) pair in the log. Pairs found in the index are removed.
    missing: set[tuple[bytes, int]] = set()
    while next_to_check < end and len(missing) < MAX_PAIRS_IN_MEMORY:
        try:
            read = index.log.read(next_to_check, READ_BYTES, index.log.high_watermark)
        except OffsetOutOfRange:
            return end  # the log start offset has advanced
        data = memoryview(read.data if read is not None else b"")
        if not data:
            break
        for position, header in iter_headers(data):
            if header.base_offset >= end or len(missing) >= MAX_PAIRS_IN_MEMORY:
                break
            (found,) = extractor.extract_batch(data[position : position + header.size], header)
            bases.append(header.base_offset)
            missing.update((term[:MAX_TERM], header.base_offset) for term in found.terms)
            # `UNINDEXED` is a placeholder term for a batch that is too large to index. Do not require it, because files
            # written by older FlyQ versions lack it.
            missing.discard((UNINDEXED, header.base_offset))
            next_to_check = header.next_offset
            pace(header.size)
    if not bases:
        return end
    always_read: set[int] = set()
    for chunk in index.chunks(part):
        for term, offsets in zip(*chunk, strict=True):
            for candidate in (offsets,) if isinstance(offsets, int) else offsets:
                if bases[0] <= candidate < next_to_check:
                    base = bases[bisect_right(bases, candidate) - 1]
                    missing.discard((term, base))
                    if term == UNINDEXED:  # its schema may have arrived since
                        always_read.add(base)
        pace(0)
    missing = {(term, base) for term, base in missing if base not in always_read}
    if missing:
        first = min(base for _, base in missing)
        raise IndexDamaged(f"{len(missing)} values are missing from the index, starting at offset {first}")
    return next_to_check
