"""Statistics of a field's index."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from flyq.secondary.field_index import FieldIndex
from flyq.secondary.index_file import IndexFile
from flyq.secondary.memory_part import MemoryPart
from flyq.storage.files.log_types import IndexGap, SegmentInfo
from flyq.storage.log.log import Log


class FieldDescription(msgspec.Struct, frozen=True):
    """One field's index. `entries` are values found in `records` that were read, `failures` records that could not be
    read; `size` bytes in `files`, `memory` bytes in memory. Everything below `indexed_to` is indexed; `gaps` below the
    high watermark are not, in `stale_segments` sealed segments; `stale_seconds` ago everything was that was there then
    (0 = it is now). The last file was built at `built_ms` (wall clock, 0 = never) and took `build_ms`."""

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
        """Log that is not indexed; about, in segments that are in part."""
        return sum(gap.size for gap in self.gaps)

    @property
    def stale_records(self) -> int:
        """Offsets that are not indexed."""
        return sum(gap.next_offset - gap.base_offset for gap in self.gaps)


def describe(known: FieldIndex, log: Log, now: float) -> FieldDescription:
    """As it is at `now` (s, monotonic); no I/O, and no lock: parts are replaced as a whole."""
    end = log.high_watermark
    pieces = known.current(log)
    files = [piece.footer for piece in pieces if isinstance(piece, IndexFile)]
    parts = [piece for piece in pieces if isinstance(piece, MemoryPart)]
    missing = list(known.gaps(log, end))
    segments = log.segments if missing else ()
    gaps = tuple(IndexGap(low, high, _size(segments, low, high), known.reason(low, high)) for low, high in missing)
    return FieldDescription(
        field=known.field.text,
        entries=sum(file.terms for file in files) + sum(part.terms for part in parts),
        records=sum(file.records for file in files) + sum(part.records for part in parts),
        failures=sum(file.failures for file in files) + sum(part.failures for part in parts),
        size=sum(file.size for file in files),
        memory=sum(part.size for part in parts),
        files=len(files),
        indexed_to=gaps[0].base_offset if gaps else end,
        high_watermark=end,
        gaps=gaps,
        stale_segments=sum(
            segment.sealed and any(_shared(segment, low, high) for low, high in missing) for segment in segments
        ),
        stale_seconds=max(0.0, now - known.caught_up_at) if gaps else 0.0,
        built_ms=known.last_built_at_ms,
        build_ms=known.last_build_ms,
    )


def _shared(segment: SegmentInfo, low: int, high: int) -> int:
    """How many offsets of [low, high) it holds."""
    return max(0, min(high, segment.next_offset) - max(low, segment.base_offset))


def _size(segments: Sequence[SegmentInfo], low: int, high: int) -> int:
    """Bytes of log between two offsets: a segment's records are taken to be of one size."""
    return sum(
        segment.size * shared // (segment.next_offset - segment.base_offset)
        for segment in segments
        if (shared := _shared(segment, low, high))
    )
