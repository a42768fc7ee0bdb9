"""Reads a segment's record count and times from its files."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import NamedTuple

from flyq.host.filesystem import File, FileSystem
from flyq.records.header import HEADER, HEADER_SIZE, PREFIX_SIZE
from flyq.storage.segment.scan import LENGTH, RECORD_COUNT
from flyq.storage.segment.sealed_index import SealedIndex
from flyq.storage.segment.segment import Segment

_FIRST_TIMESTAMP = 7
"""An index into the fields of an unpacked `HEADER`, like `LENGTH` and `RECORD_COUNT`."""
_HEADERS_PER_CHECK = 64
"""Number of batch headers read between deadline checks."""


class SegmentDetails(NamedTuple):
    """A segment's details, with -1 for unknown values and times in milliseconds.

    `first_timestamp` is that of the record with the lowest offset. The other times and `is_open` describe the log file.
    `is_mapped` means that the index is memory-mapped or, as for the active segment, kept in memory.
    """

    records: int = -1
    first_timestamp: int = -1
    created_ms: int = -1
    modified_ms: int = -1
    is_open: bool = False
    is_mapped: bool = False


def details_of(fs: FileSystem, segment: Segment, sparse_below: int, has_time: Callable[[], bool]) -> SegmentDetails:
    """Read a segment's details. Runs in a worker thread.

    A segment that starts below the offset `sparse_below` may have offsets without a record, because of compaction or
    transaction markers. Its records are therefore counted from the batch headers, and the count is -1 if `has_time`
    returns False during that scan. In other segments every offset is a record.
    If the segment is deleted concurrently, the times that could not be read are -1.
    """
    is_open, index = segment.file_if_open() is not None, segment.index
    is_mapped = index.is_mapped() if isinstance(index, SealedIndex) else True
    records, first, size = segment.next_offset - segment.base_offset, -1, segment.size
    created = modified = -1
    with contextlib.suppress(OSError):
        times = fs.file_times(segment.path)
        created, modified = times.created_ms, times.modified_ms
        sparse = segment.base_offset < sparse_below
        found, first = _scan_headers(segment.file(), size, count_all=sparse, has_time=has_time)
        records = found if sparse else records
    return SegmentDetails(records, first, created, modified, is_open, is_mapped)


def _scan_headers(file: File, size: int, *, count_all: bool, has_time: Callable[[], bool]) -> tuple[int, int]:
    """Return the record count and first timestamp. Stops at the first non-empty batch unless `count_all` is set."""
    records, first, position, headers_read = 0, -1, 0, 0
    while position + HEADER_SIZE <= size:
        if headers_read % _HEADERS_PER_CHECK == 0 and not has_time():
            return -1, first
        header = file.pread(HEADER_SIZE, position)
        if len(header) < HEADER_SIZE:
            return -1, first
        fields = HEADER.unpack_from(header)
        if fields[RECORD_COUNT]:
            records += fields[RECORD_COUNT]
            first = fields[_FIRST_TIMESTAMP] if first < 0 else first
            if not count_all:
                break
        if fields[LENGTH] <= 0:
            return -1, first  # corrupt; a read of the batch will report it
        position += fields[LENGTH] + PREFIX_SIZE
        headers_read += 1
    return records, first
