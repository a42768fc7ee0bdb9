"""Reads verified batches by offset or timestamp, without copying and usually with one pread."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import NoReturn

from flyq.host.filesystem import Buffer, File
from flyq.model.errors import (
    CorruptLog,
    OffsetOutOfRange,
)
from flyq.model.limits import KIB, MAX_READ_BATCHES, MIB
from flyq.records.header import BatchHeader
from flyq.storage.files.log_types import (
    ReadResult,
)
from flyq.storage.log.offset_range import OffsetRange
from flyq.storage.log.segments import LogSegments
from flyq.storage.log.status import LogStatus
from flyq.storage.segment.active_index import ScanStart
from flyq.storage.segment.backwards import backwards
from flyq.storage.segment.batch_select import select
from flyq.storage.segment.epochs import LeaderEpochCache
from flyq.storage.segment.read_size import LARGE_BATCH_BYTES, exact_read_size, stored_size
from flyq.storage.segment.scan import BASE_OFFSET, LAST_OFFSET_DELTA, Damage, Fields
from flyq.storage.segment.segment import (
    Segment,
    corrupt,
)
from flyq.storage.segment.timestamps import first_at_or_after

POSITION_CACHE_SIZE = 64
"""Number of file positions cached for sequential readers."""
READ_ATTEMPTS = 5
"""The number of attempts for a read if truncation, compaction or deletion replaces its segment meanwhile."""
_MIN_READ = 4 * KIB
"""Read at least a page, which often holds the first batch."""
_MAX_READ_AHEAD = 256 * KIB
"""Maximum read-ahead from an index entry to the requested offset; a longer distance takes more reads."""
_BACKWARDS_CHUNK_BYTES = 128 * KIB
"""Backward reads parse whole chunks, so a chunk should not hold many more than `MAX_READ_BATCHES` small batches."""


class SegmentChanged(Exception):
    """The segment was replaced or deleted during the read, so the read must be retried."""


class LogReader:
    """Reads concurrently with any change to the log, and caches the positions of sequential readers."""

    def __init__(
        self, segments: LogSegments, offsets: OffsetRange, epochs: LeaderEpochCache, status: LogStatus
    ) -> None:
        self._segments = segments
        self._range = offsets
        self._epochs = epochs
        self._status = status
        self.clear_position_cache()

    def clear_position_cache(self) -> None:
        # An entry is (offset, segment, file position, size), stored at index `offset % POSITION_CACHE_SIZE`. The size
        # is that of the read which ended there if `MAX_READ_BATCHES` capped it, and otherwise 0.
        self._position_cache: list[tuple[int, Segment, int, int] | None] = [None] * POSITION_CACHE_SIZE

    def read(self, offset: int, max_bytes: int, limit: int, cached_only: bool) -> ReadResult | None:
        """One attempt of `Log.read`. Raises `SegmentChanged` if it must be retried.

        Only batches whose last offset is below `limit` are returned. With `cached_only`, return None instead of waiting
        for the disk, or skipping more than `MAX_READ_BATCHES` after an index entry.
        """
        cached = self._position_cache[offset % POSITION_CACHE_SIZE]
        if cached is not None and cached[0] == offset and not cached[1].retired and cached[2] < cached[1].size:
            _, segment, position, capped_size = cached
            if capped_size:  # the batches are small here, so most of `max_bytes` would be read in vain
                max_bytes = min(max_bytes, 2 * capped_size)
            expected_offset, read_ahead = offset, 0
        else:
            segment = self._segment_of(offset)
            scan_start = segment.locate_cached(offset) if cached_only else self._locate(segment, offset)
            if scan_start is None:
                return None
            position, expected_offset = scan_start.position, segment.base_offset + scan_start.relative
            read_ahead, capped_size = min((scan_start.next_position or segment.size) - position, _MAX_READ_AHEAD), 0
        request, needed_bytes = (offset, max_bytes, limit), max(max_bytes, _MIN_READ) + read_ahead
        try:
            file = segment.file_if_open() if cached_only else segment.file()
            if file is None:
                return None
            if needed_bytes >= LARGE_BATCH_BYTES and segment.size - position >= LARGE_BATCH_BYTES and not capped_size:
                needed_bytes = exact_read_size(file, position, segment.size, request, not cached_only) or needed_bytes
            return self._read_at(segment, file, position, expected_offset, needed_bytes, request, cached_only)
        except FileNotFoundError:
            self._handle_missing_file(segment, offset)
        except Damage as damage:
            if segment.retired or offset < self._range.start:
                raise SegmentChanged from None
            error = corrupt(segment, damage.offset, str(damage))
            error.details["next"] = _resume_offset(segment, damage)
            raise error from None

    def large_batch_size(self, offset: int) -> int:
        """See `Log.large_batch_size`. Raises `OffsetOutOfRange`, `OSError`."""
        cached = self._position_cache[offset % POSITION_CACHE_SIZE]
        if cached is not None and cached[0] == offset and not cached[1].retired and cached[2] < cached[1].size:
            _, segment, position, _ = cached
        else:
            segment = self._segment_of(offset)
            scan_start = segment.locate_cached(offset) if segment.size >= LARGE_BATCH_BYTES else None
            if scan_start is None or segment.base_offset + scan_start.relative != offset:
                return 0
            position = scan_start.position
        if segment.size - position < LARGE_BATCH_BYTES or (file := segment.file_if_open()) is None:
            return 0
        size = stored_size(file, position)
        return size if LARGE_BATCH_BYTES <= size <= segment.size - position else 0

    @staticmethod
    def _locate(segment: Segment, offset: int) -> ScanStart:
        """Look up `offset`, raising `SegmentChanged` if the index was replaced along with the segment (S8)."""
        try:
            return segment.locate(offset)
        except (CorruptLog, OSError):
            if segment.retired:
                raise SegmentChanged from None
            raise

    def _read_at(
        self,
        segment: Segment,
        file: File,
        position: int,
        expected_offset: int,
        needed_bytes: int,
        request: tuple[int, int, int],
        cached_only: bool,
    ) -> ReadResult | None:
        """Read from the file `position`, where a batch with the base offset `expected_offset` must start."""
        offset, max_bytes, limit = request
        while True:
            length = min(segment.size - position, needed_bytes)
            buffer = file.pread_cached(length, position) if cached_only else file.pread(length, position)
            if buffer is None:
                return None
            if len(buffer) < length:
                raise Damage(position, expected_offset, f"the file ends at position {position + len(buffer)}")
            view = memoryview(buffer)
            selection = select(view, position, expected_offset, offset, max_bytes, limit, self._epochs)
            next_offset = selection.next_offset
            if next_offset > selection.start_offset:
                data = view[selection.start : selection.stop]
                capped_size = len(data) if selection.capped else 0
                entry = next_offset, segment, position + selection.stop, capped_size
                self._position_cache[next_offset % POSITION_CACHE_SIZE] = entry
                # A view of a capped read would keep the much larger buffer in memory.
                return ReadResult(memoryview(bytes(data)) if capped_size else data, selection.start_offset, next_offset)
            if selection.capped and cached_only:
                return None
            if not selection.needed_bytes:
                return ReadResult(b"", offset, offset)
            position, expected_offset = position + selection.start, next_offset
            if position + selection.needed_bytes > segment.size:
                raise Damage(
                    position, expected_offset, f"the file ends inside a batch of {selection.needed_bytes} bytes"
                )
            needed_bytes = max(selection.needed_bytes, max_bytes)

    def _segment_of(self, offset: int) -> Segment:
        """Return the segment that contains `offset`, which must be below the log end offset."""
        segment = self._segments.nearest(offset)
        if offset < segment.base_offset:
            self.raise_out_of_range(offset)
        return segment

    def raise_out_of_range(self, offset: int) -> NoReturn:
        raise OffsetOutOfRange(
            f"offset {offset} is out of range for {self._status.topic_partition} (log start offset "
            f"{self._range.start}, log end offset {self._range.end})",
            {"start": self._range.start, "end": self._range.end},
        )

    def _handle_missing_file(self, segment: Segment, offset: int) -> NoReturn:
        """Handle a missing segment file: retry if it was deleted concurrently, and otherwise report corruption."""
        if self._status.closed:
            self._status.check_usable()
        if segment.retired or offset < self._range.start:
            raise SegmentChanged
        raise corrupt(segment, segment.base_offset, "the file is missing")

    def backwards(self, from_offset: int | None = None, chunk_bytes: int = MIB) -> Iterator[tuple[Buffer, Fields]]:
        """Yield verified batches that start below `from_offset`, newest first, down to the log start offset.

        Runs in a worker. `from_offset` defaults to the log end offset. Buffers `chunk_bytes`, or one batch if larger.
        Raises `CorruptLog`, `LogClosed`, `StorageFailed`.
        """
        self._status.check_usable()
        end = self._range.end if from_offset is None else min(from_offset, self._range.end)
        attempts = 0
        while True:
            try:
                for data, fields in self._backwards(end, chunk_bytes):
                    yield data, fields
                    end = fields[BASE_OFFSET]
                return
            except SegmentChanged:
                attempts += 1
                if attempts == READ_ATTEMPTS:
                    raise CorruptLog(
                        f"cannot read {self._status.directory}: its segments were replaced repeatedly", {"offset": end}
                    ) from None

    def read_backwards(self, before: int, max_bytes: int, up_to: int) -> list[Buffer]:
        """Return about `max_bytes` of the last batches that start below the offset `before`, oldest first.

        Only batches whose last offset is below `up_to` count, and at least one is returned if any exists. At most
        `MAX_READ_BATCHES` are returned. Runs in a worker and raises like `backwards`.
        """
        found: list[Buffer] = []
        remaining_bytes = max_bytes
        for data, fields in self.backwards(before, min(max(max_bytes, 64 * KIB), _BACKWARDS_CHUNK_BYTES)):
            if fields[BASE_OFFSET] + fields[LAST_OFFSET_DELTA] >= up_to:
                continue
            remaining_bytes -= len(data)
            if (found and remaining_bytes < 0) or len(found) == MAX_READ_BATCHES:
                break
            found.append(data)
            if remaining_bytes <= 0:  # the next batch would be read only to find that it does not fit
                break
        return found[::-1]

    def _backwards(self, end: int, chunk_bytes: int) -> Iterator[tuple[Buffer, Fields]]:
        for segment in reversed(self._segments.all):
            if segment.base_offset >= end:
                continue
            if segment.next_offset <= self._range.start:
                return
            try:
                yield from backwards(segment, end, self._range.start, chunk_bytes, self._epochs)
            except (Damage, CorruptLog) as error:
                if segment.retired:
                    raise SegmentChanged from None
                raise (corrupt(segment, error.offset, str(error)) if isinstance(error, Damage) else error) from None
            except FileNotFoundError:
                if segment.retired and segment.next_offset > self._range.start:
                    raise SegmentChanged from None
                return  # the segment was deleted during the read, so it is now below the log start offset
            except OSError as error:
                self._status.raise_read_error(error)

    def offset_for_timestamp(
        self, timestamp_ms: int, up_to: int | None = None, skips: Callable[[BatchHeader], bool] | None = None
    ) -> tuple[int, int] | None:
        """Return the (offset, timestamp) of the first record below `up_to` at or after `timestamp_ms`, or None.

        "First" is in offset order, ignoring the batches for which `skips` is true. Runs in a worker. Raises
        `CorruptLog`, `LogClosed`, `StorageFailed`.
        """
        for _ in range(READ_ATTEMPTS):
            self._status.check_usable()
            end = self._range.end if up_to is None else min(up_to, self._range.end)
            try:
                return self._first_since(timestamp_ms, end, skips)
            except SegmentChanged:
                continue
        raise CorruptLog(
            f"cannot search {self._status.directory}: its segments were replaced repeatedly",
            {"offset": self._range.start},
        )

    def _first_since(
        self, timestamp_ms: int, end: int, skips: Callable[[BatchHeader], bool] | None
    ) -> tuple[int, int] | None:
        for segment in self._segments.all:
            if segment.base_offset >= end:
                break
            if segment.next_offset <= self._range.start or segment.max_timestamp < timestamp_ms:
                continue
            try:
                found = first_at_or_after(segment, timestamp_ms, self._range.start, end, skips)
            except (Damage, CorruptLog) as error:
                if segment.retired:
                    raise SegmentChanged from None
                raise (corrupt(segment, error.offset, str(error)) if isinstance(error, Damage) else error) from None
            except FileNotFoundError:
                if segment.retired:
                    raise SegmentChanged from None
                continue  # the segment was deleted during the search
            except OSError as error:
                self._status.raise_read_error(error)
            if found is not None:
                return found
        return None


def _resume_offset(segment: Segment, damage: Damage) -> int:
    """Return the offset at which a reader can resume after `damage`: the next indexed batch or the segment's end."""
    next_position = segment.locate_position(damage.position).next_position
    if next_position is None:
        return segment.next_offset
    return max(segment.base_offset + segment.locate_position(next_position).relative, damage.offset + 1)
