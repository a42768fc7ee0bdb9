"""The secondary indexes of one partition. One thread builds them incrementally while others search.

Only offsets below the high watermark are indexed. Lookups scan unindexed ranges, so a lagging index never hides a
record. Indexing is not on the append path.

Each indexed field has one index, which maps the field's values ("terms") to offsets ("postings"). An index consists of
parts, in memory or in files. Each part covers the offsets from its `base` up to its `next_offset`.
"""

from __future__ import annotations

import contextlib
import errno
import threading
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence

from flyq.host.clock import Clock
from flyq.host.filesystem import FileSystem
from flyq.model.errors import OffsetOutOfRange
from flyq.model.index_fields import IndexField
from flyq.model.limits import MIB
from flyq.records.batch_scan import scan_run
from flyq.records.header import CODEC_MASK, PREFIX_SIZE, BatchHeader, parse_header
from flyq.records.verified_runs import list_headers
from flyq.registry.decoder import RecordDecoder
from flyq.secondary.blocks import blocks_of_part, merged_blocks
from flyq.secondary.description import FieldDescription, describe
from flyq.secondary.field_index import AnyPart, FieldIndex, matches_log
from flyq.secondary.fields import Extracted, Extractor
from flyq.secondary.file_format import EncodedBlock, Postings
from flyq.secondary.file_writer import PartSummary, write_index
from flyq.secondary.index_directory import DIRECTORY, open_directory, path_of
from flyq.secondary.index_file import IndexFile
from flyq.secondary.memory_part import MAX_PART_BYTES, MemoryPart
from flyq.secondary.merging import files_to_merge, merged_summary, runs_of_files
from flyq.secondary.part import MAX_SPAN, IndexDamaged
from flyq.storage.files.file_cache import FileCache
from flyq.storage.log.log import Log

_RUN_BYTES = 8 * 1024
"""Uncompressed batches of this total size share one use of the lock and of the throttle."""
READ_BYTES = 256 * 1024
"""The approximate number of bytes that one indexing step reads."""
MIN_FILE_PART_BYTES = MIB
"""An in-memory part of at least this size is written to a file at the end of a sealed segment. A smaller part
continues into the next segment if that segment is also sealed and below the high watermark."""

Pace = Callable[[int], None]
"""A throttling callback. It receives the number of bytes read or written, and may block, or raise to cancel."""


class PartitionIndex:
    """The indexes of one log. Only the indexing thread may call `configure`, `step`, `spill` and `merge`."""

    def __init__(
        self, fs: FileSystem, log: Log, cache: FileCache, clock: Clock, decoder: RecordDecoder | None = None
    ) -> None:
        self.log = log
        self.decoder = decoder
        self._fs = fs
        self._cache = cache
        self._clock = clock
        self._topic_id = log.identity.topic_id
        self._directory = f"{log.directory}/{DIRECTORY}"
        self._lock = threading.Lock()
        self._fields: dict[str, FieldIndex] = {}
        self._opened = False
        self.discard_count = 0
        """Incremented when a part is discarded, to signal that there is indexing to do."""
        self._extractors: dict[tuple[IndexField, ...], Extractor] = {}
        self._pending_rebuilds: set[str] = set()
        """Fields whose rebuild was requested before the directory was opened."""
        self._discarded: list[AnyPart] = []
        """Discarded parts. The indexing thread deletes their files before it writes new files with the same names."""

    # -- any thread ---------------------------------------------------------------------------------------

    @property
    def fields(self) -> tuple[str, ...]:
        """The indexed fields."""
        return tuple(self._fields)

    def parts(self, field: str) -> tuple[AnyPart, ...]:
        """Return the usable parts of a field's index, or an empty tuple if the field is not indexed."""
        field_index = self._fields.get(field)
        return () if field_index is None else field_index.valid_parts(self.log)

    def find(
        self, part: AnyPart, term: bytes, *, prefix: bool, low: int, high: int
    ) -> tuple[int, Sequence[int] | None]:
        """Return the end of the part's range, and the sorted offsets that may match `term`.

        `term` has at most `MAX_TERM` bytes. The offsets are the candidates in [low, high) and the last candidate below
        `low`, whose batch may extend into the range. They are None if scanning the log would be just as fast.
        Raises `IndexDamaged`, `OSError`.
        """
        if isinstance(part, IndexFile):
            return part.next_offset, part.find(term, prefix=prefix, low=low, high=high)
        with self._lock:
            end = part.next_offset
            return end, part.find(term, prefix=prefix, low=low, high=min(high, end))

    def discard_damaged(self, field: str, part: AnyPart, reason: str) -> None:
        """Discard a damaged part, so that its range is indexed again."""
        with self._lock:
            field_index = self._fields.get(field)
            if field_index is not None and part in field_index.parts:
                field_index.discard(part, reason)
                self._discarded.append(part)
                self.discard_count += 1

    def rebuild(self, fields: Collection[str]) -> int:
        """Discard the indexes of `fields` without I/O, and return how many were discarded.

        Lookups scan the log until the indexes are rebuilt.
        """
        with self._lock:
            if not self._opened:
                self._pending_rebuilds.update(fields)
                return len(fields)
            field_indexes = [field_index for text, field_index in self._fields.items() if text in fields]
            for field_index in field_indexes:
                self._discarded += field_index.parts
                field_index.drop_all("a rebuild was requested")
            self.discard_count += bool(field_indexes)
        return len(field_indexes)

    def indexed_to(self, field: str) -> int:
        """Return the offset below which the field is indexed without gaps."""
        field_index, end = self._fields.get(field), self.log.high_watermark
        if field_index is None:
            return self.log.log_start_offset
        return next((low for low, _ in field_index.gaps(self.log, end)), end)

    @property
    def memory(self) -> int:
        """The bytes used by in-memory parts."""
        return sum(part.size for _, part in self._memory_parts())

    def describe(self, fields: Iterable[IndexField]) -> list[FieldDescription]:
        """Return the statistics of `fields`. This does no I/O and takes no lock.

        A field that has not been passed to `configure` yet is reported as entirely unindexed.
        """
        now = self._clock.monotonic()
        return [describe(self._fields.get(field.text) or FieldIndex(field, (), now), self.log, now) for field in fields]

    def record_caught_up(self) -> None:
        """Record that every field is indexed up to the high watermark."""
        end, now = self.log.high_watermark, self._clock.monotonic()
        for field_index in self._fields.values():
            field_index.record_progress(end, end, now)

    def chunks(self, part: AnyPart) -> Iterable[Postings]:
        """Return the current postings of a part. Raises `IndexDamaged`."""
        if isinstance(part, IndexFile):
            return part.chunks()
        with self._lock:
            return [part.snapshot()]

    # -- building -----------------------------------------------------------------------------------------

    def configure(self, fields: Sequence[IndexField]) -> list[str]:
        """Set the indexed fields, loading their existing files and deleting those of other fields.

        Returns a message for each damaged file. Raises `OSError`.
        """
        wanted = [field.text for field in fields]
        if self._opened and wanted == list(self._fields):
            return []
        found: dict[str, list[IndexFile]] = {}
        damaged: list[str] = []
        if not self._opened:
            found, damaged = open_directory(self._fs, self._directory, self._topic_id, wanted, self._cache)
        previous, now = self._fields, self._clock.monotonic()
        with self._lock:
            self._fields = {
                field.text: previous.get(field.text) or FieldIndex(field, found.get(field.text, ()), now)
                for field in fields
            }
            self._opened = True
        self.rebuild(self._pending_rebuilds)
        self._pending_rebuilds.clear()
        self._extractors.clear()
        for text in previous.keys() - set(wanted):
            for part in previous[text].parts:
                _remove(part)
        return damaged

    def step(self, pace: Pace) -> bool:
        """Discard obsolete parts, index about `READ_BYTES` of the log, and write completed parts to files.

        Returns False if there was nothing to read. `pace` is called with the bytes read or written, and may raise.
        Raises `CorruptLog`, `LogClosed`, `StorageFailed`, `OSError`.
        """
        self._prune()
        end, started = self.log.high_watermark, self._clock.monotonic()
        gaps = {}
        for text, field_index in self._fields.items():
            gap = next(field_index.gaps(self.log, end), None)
            field_index.record_progress(end if gap is None else gap[0], end, started)
            if gap is not None:
                gaps[text] = gap
        if not gaps:
            return False
        offset = min(low for low, _ in gaps.values())
        field_indexes = [self._fields[text] for text, gap in gaps.items() if gap[0] == offset]
        limit = min(high if low == offset else low for low, high in gaps.values())
        sealed_end = self._sealed_end(offset, end)
        parts = [field_index.memory_part_ending_at(offset) for field_index in field_indexes]
        for part in parts:
            limit = min(limit, part.base + MAX_SPAN)
        if sealed_end is not None:
            limit = min(limit, sealed_end)
        try:
            read = self.log.read(offset, READ_BYTES, end)
        except OffsetOutOfRange:
            return True  # the log start offset has advanced
        if read is None or not len(read.data):
            return False
        self._index_batches(memoryview(read.data), limit, field_indexes, parts, pace)
        elapsed = self._clock.monotonic() - started
        for field_index, part in zip(field_indexes, parts, strict=True):
            part.build_seconds += elapsed / len(parts)
            if self._is_complete(field_index, part, sealed_end, end):
                self._write_memory_part(field_index, part, pace)
        return True

    def _index_batches(
        self, data: memoryview, limit: int, field_indexes: Sequence[FieldIndex], parts: Sequence[MemoryPart], pace: Pace
    ) -> None:
        """Index the batches that begin below `limit`."""
        extract = self._extractor(field_indexes).extract_run
        for batches in _runs(data, limit):
            extracted = extract([(data[at : at + h.batch_length + PREFIX_SIZE], h) for at, h in batches])
            found = [(header, terms) for (_, header), terms in zip(batches, extracted, strict=True)]
            with self._lock:
                is_full = _add_batches(parts, found, limit)
                for field_index, part in zip(field_indexes, parts, strict=True):
                    if part not in field_index.parts:
                        field_index.put(part)
            last_position, last = batches[-1]
            pace(last_position + last.size - batches[0][0])
            if is_full:
                return

    def _extractor(self, field_indexes: Sequence[FieldIndex]) -> Extractor:
        key = tuple(field_index.field for field_index in field_indexes)
        if key not in self._extractors:
            self._extractors[key] = Extractor(key, self.decoder)
        return self._extractors[key]

    def _prune(self) -> None:
        """Discard the parts whose records were deleted or replaced, and delete the files of all discarded parts."""
        with self._lock:
            discarded, self._discarded = self._discarded, []
        for part in discarded:
            _remove(part)
        for field_index in self._fields.values():
            stale = [part for part in field_index.parts if not matches_log(self.log, part)]
            for part in stale:
                with self._lock:
                    if part.next_offset <= self.log.log_start_offset:
                        field_index.drop(part)
                    else:
                        field_index.discard(part, "the indexed records were replaced")
                _remove(part)

    def _sealed_end(self, offset: int, end: int) -> int | None:
        """Return the end offset of the segment containing `offset` if it is sealed and below `end`, else None."""
        for segment in self.log.segments:
            if segment.base_offset <= offset < segment.next_offset:
                return segment.next_offset if segment.sealed and segment.next_offset <= end else None
        return None

    def _is_complete(self, field_index: FieldIndex, part: MemoryPart, sealed_end: int | None, end: int) -> bool:
        """Return whether an in-memory part should now be written to a file."""
        offset = part.next_offset
        if part.size >= MAX_PART_BYTES or any(other.base == offset for other in field_index.parts):
            return True
        if sealed_end is None or offset < sealed_end:
            return offset - part.base >= MAX_SPAN
        return part.size >= MIN_FILE_PART_BYTES or self._sealed_end(offset, end) is None

    def _write_memory_part(self, field_index: FieldIndex, part: MemoryPart, pace: Pace) -> None:
        """Write an in-memory part to a file."""
        text = field_index.field.text
        summary = PartSummary(text, part.base, part.next_offset, part.epoch, part.records, part.terms, part.failures)
        self._write(field_index, [part], summary, blocks_of_part(part, pace), part.build_seconds, pace)

    def _write(
        self,
        field_index: FieldIndex,
        sources: Sequence[AnyPart],
        summary: PartSummary,
        blocks: Iterable[EncodedBlock],
        build_seconds: float,
        pace: Pace,
    ) -> None:
        """Write a file that replaces `sources`. `build_seconds` is the build time already spent, in seconds."""
        clock = self._clock
        started = clock.monotonic() - build_seconds
        directory = self.log.subdirectory(DIRECTORY)
        path = path_of(directory, self._topic_id, summary)

        def elapsed_ms() -> int:
            return int((clock.monotonic() - started) * 1000)

        write_index(self._fs, path, summary, blocks, pace, wall_ms=clock.wall_ms(), elapsed_ms=elapsed_ms)
        try:
            file = IndexFile(self._fs, self._cache, path, summary.field)
        except IndexDamaged as error:
            raise OSError(errno.EIO, str(error), path) from None
        with self._lock:
            installed = field_index.put(file, sources)
            if installed:
                field_index.last_build_ms, field_index.last_built_at_ms = file.footer.build_ms, file.footer.built_ms
                field_index.discard_reasons = [
                    row for row in field_index.discard_reasons if not file.base <= row[0] < file.next_offset
                ]
        if not installed:
            file.remove()

    def spill(self, pace: Pace) -> None:
        """Write the largest in-memory part to a file, to free memory.

        If the write raises `OSError`, the part is discarded and rebuilt later.
        """
        largest = max(self._memory_parts(), key=lambda pair: pair[1].size, default=None)
        if largest is None:
            return
        field_index, part = largest
        try:
            self._write_memory_part(field_index, part, pace)
        except OSError as error:
            with self._lock:
                field_index.discard(part, f"the index exceeded its memory limit and could not be written: {error}")
                self.discard_count += 1
            raise

    def merge(self, pace: Pace) -> bool:
        """Merge one group of adjacent index files, or return False if no merge is needed. Raises `OSError`."""
        for field_index in self._fields.values():
            for run in runs_of_files(field_index.valid_parts(self.log)):
                merge_range = files_to_merge([file.footer.size for file in run])
                if merge_range is None:
                    continue
                sources = run[merge_range[0] : merge_range[1]]
                try:
                    summary = merged_summary(field_index.field.text, sources)
                    self._write(field_index, sources, summary, merged_blocks(sources), 0.0, pace)
                except IndexDamaged as error:
                    self._discard_damaged_files(field_index, sources, str(error))
                    return True
                for file in sources:
                    _remove(file)
                return True
        return False

    def _discard_damaged_files(self, field_index: FieldIndex, files: Sequence[IndexFile], reason: str) -> None:
        """Find and discard the damaged files among the sources of a failed merge."""
        for file in files:
            try:
                file.verify()
            except IndexDamaged:
                self.discard_damaged(field_index.field.text, file, reason)

    def _memory_parts(self) -> list[tuple[FieldIndex, MemoryPart]]:
        return [(f, part) for f in self._fields.values() for part in f.parts if isinstance(part, MemoryPart)]


def _runs(data: memoryview, limit: int) -> Iterator[list[tuple[int, BatchHeader]]]:
    """Group the (position, header) of verified batches that begin below `limit`. A large or compressed one is alone."""
    position = 0
    while position < len(data) and (first := parse_header(data, position)).base_offset < limit:
        size = first.size
        if 2 * size <= _RUN_BYTES:
            size = scan_run(data[position : position + _RUN_BYTES], limit=limit, stop_at=CODEC_MASK).size or size
        yield list_headers(data[position : position + size], position) if size > first.size else [(position, first)]
        position += size


def _add_batches(parts: Sequence[MemoryPart], found: Sequence[tuple[BatchHeader, list[Extracted]]], limit: int) -> bool:
    """Add batches until a part is full, and return whether one is."""
    is_full = False
    for header, extracted in found:
        offset, covered_to = header.base_offset, min(header.next_offset, limit)
        for number, part in enumerate(parts):
            terms, _, failures, _ = extracted[number]
            part.add(terms, offset if offset > part.base else part.base)
            part.advance(covered_to, header.leader_epoch, header.record_count, failures)
            is_full |= part.size >= MAX_PART_BYTES
        if is_full:
            break
    return is_full


def _remove(part: AnyPart) -> None:
    if isinstance(part, IndexFile):
        with contextlib.suppress(OSError):  # a file that remains is checked again at the next startup
            part.remove()
