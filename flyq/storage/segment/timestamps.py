"""Finds the first record at or after a timestamp in a segment."""

from __future__ import annotations

from collections.abc import Callable

from flyq.model.errors import CorruptBatch, UnsupportedCodec
from flyq.records.decoding.slices import offsets_and_timestamps, open_slices
from flyq.records.header import BatchHeader
from flyq.storage.segment.scan import BASE_OFFSET, MAX_TIMESTAMP
from flyq.storage.segment.segment import Segment


def first_at_or_after(
    segment: Segment, timestamp_ms: int, start: int, end: int, skips: Callable[[BatchHeader], bool] | None = None
) -> tuple[int, int] | None:
    """Return the (offset, timestamp) of the first record in offsets [start, end) at or after `timestamp_ms`.

    Ignores the batches for which `skips` is true. Usually decodes only one batch. Raises `Damage`, `CorruptLog`,
    `OSError`.
    """
    for _, fields, batch in segment.scan(segment.locate_time(timestamp_ms)):
        if fields[BASE_OFFSET] >= end:
            return None
        if fields[MAX_TIMESTAMP] < timestamp_ms:
            continue
        header = BatchHeader(*fields)
        if header.next_offset <= start or (skips is not None and skips(header)):
            continue
        found = first_in_batch(batch, header, timestamp_ms, start, end)
        if found is not None:
            return found
    return None


def first_in_batch(
    batch: memoryview, header: BatchHeader, timestamp_ms: int, start: int, end: int
) -> tuple[int, int] | None:
    """Like `first_at_or_after`, within one batch."""
    if not header.record_count:
        return None
    try:
        with open_slices(batch, header) as slices:
            records = offsets_and_timestamps(slices)
            return next(
                (
                    (record_offset, time)
                    for record_offset, time in records
                    if time >= timestamp_ms and start <= record_offset < end
                ),
                None,
            )
    except (CorruptBatch, UnsupportedCodec):
        # The records cannot be decoded, so approximate the result from the batch header.
        offset = max(header.base_offset, start)
        return (offset, header.max_timestamp) if offset < min(header.next_offset, end) else None
