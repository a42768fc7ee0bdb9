"""Finds the sizes of large batches from their headers, so that a read need not copy a part of one in vain.

The headers are not verified here. They only size or postpone a read, which then verifies all that it returns (S5).
"""

from __future__ import annotations

from flyq.host.filesystem import File
from flyq.model.limits import KIB, MAX_BATCH_BYTES
from flyq.records.header import CONTROL, HEADER, HEADER_SIZE, PREFIX_SIZE
from flyq.storage.segment.scan import ATTRIBUTES, BASE_OFFSET, LAST_OFFSET_DELTA, LENGTH, Fields

LARGE_BATCH_BYTES = 96 * KIB
"""From this size, reading a batch's header first costs less than copying a part of the batch in vain."""
_MAX_HEADERS = 16
"""In a read of more batches, the incomplete last one is a small share."""


def stored_size(file: File, position: int) -> int:
    """Return the size of the batch at `position`, or 0 if it is invalid or not in the page cache. Raises `OSError`."""
    fields = _header(file, position, False)
    return 0 if fields is None else fields[LENGTH] + PREFIX_SIZE


def exact_read_size(file: File, position: int, end: int, request: tuple[int, int, int], may_wait: bool) -> int:
    """Return how much of `file[position:end]` holds the batches to serve, or 0 unless they are few and large.

    `request` has the `offset`, `max_bytes` and `limit` of `select`. With `may_wait`, the first header need not be in
    the page cache. Waiting for the others would split a sequential read into several seeks. Raises `OSError`.
    """
    offset, max_bytes, limit = request
    start = cursor = position
    for _ in range(_MAX_HEADERS):
        fields = _header(file, cursor, may_wait and cursor == position)
        if fields is None:
            return 0
        size = fields[LENGTH] + PREFIX_SIZE
        if cursor > start and (cursor + size - start > max_bytes or fields[BASE_OFFSET] >= limit):
            return cursor - position
        is_skipped = fields[BASE_OFFSET] + fields[LAST_OFFSET_DELTA] < offset
        # Transaction markers lie between large batches, and one may have the index entry of the batch after it.
        is_marker = size < LARGE_BATCH_BYTES and fields[ATTRIBUTES] & CONTROL
        if (is_skipped or size < LARGE_BATCH_BYTES) and not is_marker:
            return 0
        cursor += size
        if is_skipped:
            start = cursor
        if cursor >= end or cursor - start >= max_bytes:
            return cursor - position
    return 0


def _header(file: File, position: int, may_wait: bool) -> Fields | None:
    data = file.pread(HEADER_SIZE, position) if may_wait else file.pread_cached(HEADER_SIZE, position)
    if data is None or len(data) < HEADER_SIZE:
        return None
    fields: Fields = HEADER.unpack(data)
    return fields if HEADER_SIZE <= fields[LENGTH] + PREFIX_SIZE <= MAX_BATCH_BYTES else None
