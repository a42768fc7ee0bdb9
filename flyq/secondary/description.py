"""Statistics of a secondary index, which finds a partition's records by the value of one field."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from flyq.secondary.field_index import FieldIndex
from flyq.secondary.index_file import IndexFile
from flyq.secondary.memory_part import MemoryPart
from flyq.storage.files.log_types import IndexGap, SegmentInfo
from flyq.storage.log.log import Log


class FieldDescription(msgspec.Struct, frozen=True):
    """Statistics of one field's index.

    Attributes:
        entries: The number of terms (indexed values) found.
        records: The number of records that were read to build the index.
        failures: The number of unreadable records.
        size: The bytes in index files.
        memory: The bytes of the index that are in memory and not yet in a file.
        indexed_to: The offset below which all records are indexed.
        gaps: The unindexed ranges below the high watermark.
        stale_segments: The number of sealed segments that overlap a gap.
        stale_seconds: How far the index lags in time: it covers the records that were committed this long ago. If it
            has never caught up, the time since it was opened. 0 if there are no gaps.
        built_ms: The wall-clock time at which the last index file was built, or 0.
        build_ms: The duration of that build.
    """

    field: str
    entries: int
    records: int
    failures: int
    size: int
    memory: int
    files: int
    indexed_to: int
    high_watermark: int
    gaps: tuple[IndexGap, ...]
    stale_segments: int
    stale_seconds: float
    built_ms: int
    build_ms: int

    @property
    def stale_bytes(self) -> int:
        """The bytes of log that are not indexed, estimated for partly indexed segments."""
        return sum(gap.size for gap in self.gaps)

    @property
    def stale_records(self) -> int:
        """The number of offsets that are not indexed."""
        return sum(gap.next_offset - gap.base_offset for gap in self.gaps)


def describe(field_index: FieldIndex, log: Log, now: float) -> FieldDescription:
    """Return the statistics at `now` (monotonic seconds). Does no I/O, and needs no lock."""
    end = log.high_watermark
    parts = field_index.valid_parts(log)
    files = [part.footer for part in parts if isinstance(part, IndexFile)]
    memory_parts = [part for part in parts if isinstance(part, MemoryPart)]
    missing = list(field_index.gaps(log, end))
    segments = log.segments if missing else ()
    gaps = tuple(
        IndexGap(low, high, _estimate_size(segments, low, high), field_index.gap_reason(low, high))
        for low, high in missing
    )
    return FieldDescription(
        field=field_index.field.text,
        entries=sum(file.terms for file in files) + sum(part.terms for part in memory_parts),
        records=sum(file.records for file in files) + sum(part.records for part in memory_parts),
        failures=sum(file.failures for file in files) + sum(part.failures for part in memory_parts),
        size=sum(file.size for file in files),
        memory=sum(part.size for part in memory_parts),
        files=len(files),
        indexed_to=gaps[0].base_offset if gaps else end,
        high_watermark=end,
        gaps=gaps,
        stale_segments=sum(
            segment.sealed and any(_overlap(segment, low, high) for low, high in missing) for segment in segments
        ),
        stale_seconds=max(0.0, now - field_index.caught_up_at) if gaps else 0.0,
        built_ms=field_index.last_built_at_ms,
        build_ms=field_index.last_build_ms,
    )


def _overlap(segment: SegmentInfo, low: int, high: int) -> int:
    """Return how many offsets of [low, high) are in the segment."""
    return max(0, min(high, segment.next_offset) - max(low, segment.base_offset))


def _estimate_size(segments: Sequence[SegmentInfo], low: int, high: int) -> int:
    """Estimate the bytes of log in [low, high), assuming that a segment's records have equal sizes."""
    return sum(
        segment.size * overlap // (segment.next_offset - segment.base_offset)
        for segment in segments
        if (overlap := _overlap(segment, low, high))
    )
