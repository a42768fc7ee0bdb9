"""Finds the first record at or after a timestamp in a segment."""

from __future__ import annotations

from flyq.model.errors import CorruptBatch, UnsupportedCodec
from flyq.records.header import BatchHeader
from flyq.records.reader import decode_columns, record_offsets, record_timestamps
from flyq.storage.segment.scan import BASE, MAX_TIMESTAMP, Fields
from flyq.storage.segment.segment import Segment


def first_at_or_after(segment: Segment, timestamp_ms: int, start: int, end: int) -> tuple[int, int] | None:
    """(offset, timestamp) of the first record of the segment in [start, end) whose timestamp is at or above
    `timestamp_ms`. Usually one batch is decoded. Raises `Damage`, `CorruptLog`, `OSError`."""
    for _, fields, batch in segment.scan(segment.locate_time(timestamp_ms)):
        if fields[BASE] >= end:
            return None
        if fields[MAX_TIMESTAMP] < timestamp_ms:
            continue
        found = _first_in_batch(batch, fields, timestamp_ms, start, end)
        if found is not None:
            return found
    return None


def _first_in_batch(
    batch: memoryview, fields: Fields, timestamp_ms: int, start: int, end: int
) -> tuple[int, int] | None:
    header = BatchHeader(*fields)
    if not header.record_count:
        return None
    try:
        columns = decode_columns(batch, header)
    except (CorruptBatch, UnsupportedCodec):
        # a body that only its producer can explain: the header is all there is to go by
        offset = max(header.base_offset, start)
        return (offset, header.max_timestamp) if offset < min(header.next_offset, end) else None
    for offset, timestamp in zip(record_offsets(header, columns), record_timestamps(header, columns), strict=True):
        if timestamp >= timestamp_ms and start <= offset < end:
            return offset, timestamp
    return None
