"""The secondary indexes of one partition. One thread builds them incrementally while others search.

Only offsets below the high watermark are indexed. Lookups scan unindexed ranges, so an index never hides a record (see
`part`). Indexing is not on the append path.
"""

from __future__ import annotations

import contextlib
import errno
import threading
from collections.abc import Callable, Collection, Iterable, Sequence

from flyq.host.clock import Clock
from flyq.host.filesystem import FileSystem
from flyq.model.errors import OffsetOutOfRange
from flyq.model.index_fields import IndexField
from flyq.model.limits import MIB
from flyq.records.header import iter_headers
from flyq.secondary.description import FieldDescription, describe
from flyq.secondary.field_index import AnyPiece, FieldIndex, holds
from flyq.secondary.fields import Extractor
from flyq.secondary.file_format import Postings
from flyq.secondary.file_writer import Span, write_index
from flyq.secondary.index_directory import DIRECTORY, open_directory, path_of
from flyq.secondary.index_file import IndexFile
from flyq.secondary.memory_part import MOST_BYTES, MemoryPart
from flyq.secondary.merging import files_to_merge, merged_postings, merged_span, runs_of_files
from flyq.secondary.part import MAX_SPAN, IndexDamaged
from flyq.storage.files.file_cache import FileCache
from flyq.storage.log.log import Log

READ_BYTES = 256 * 1024
"""The approximate number of bytes that one indexing step reads."""
WORTH_A_FILE = MIB
"""An in-memory part of at least this size is written to a file at the end of a sealed segment. A smaller one continues
into the next segment, if that is also sealed and below the high watermark."""

Pace = Callable[[int], None]


class PartitionIndex:
    """The indexes of one log. Only the indexing thread may call `configure`, `step`, `spill` and `merge`."""

    def __init__(self, fs: FileSystem, log: Log, cache: FileCache, clock: Clock) -> None:
        self.log = log
        self._fs = fs
        self._cache = cache
        self._clock = clock
        self._owner = log.identity.topic_id
        self._directory = f"{log.directory}/{DIRECTORY}"
        self._lock = threading.Lock()
        self._fields: dict[str, FieldIndex] = {}
        self._opened = False
        self.changes = 0
        """Incremented when a part is discarded, to signal that there is indexing to do."""
        self._extractors: dict[tuple[IndexField, ...], Extractor] = {}
        self._asked: set[str] = set()
        """Fields whose rebuild was requested before the directory was opened."""
        self._unwanted: list[AnyPiece] = []
        """Discarded parts. The indexing thread deletes their files before it builds others with the same names."""

    # -- any thread ---------------------------------------------------------------------------------------

    @property
    def fields(self) -> tuple[str, ...]:
        """The indexed fields."""
        return tuple(self._fields)

    def pieces(self, field: str) -> tuple[AnyPiece, ...]:
        """Return the usable parts of a field's index, which are empty if the field is not indexed."""
        known = self._fields.get(field)
        return () if known is None else known.current(self.log)

    def find(
        self, piece: AnyPiece, term: bytes, *, prefix: bool, low: int, high: int
    ) -> tuple[int, Sequence[int] | None]:
        """Return a part's next offset and its candidate offsets (see `IndexPart`). Raises `IndexDamaged`, `OSError`."""
        if isinstance(piece, IndexFile):
            return piece.next_offset, piece.find(term, prefix=prefix, low=low, high=high)
        with self._lock:
            end = piece.next_offset
            return end, piece.find(term, prefix=prefix, low=low, high=min(high, end))

    def damaged(self, field: str, piece: AnyPiece, reason: str) -> None:
        """Discard a damaged part, so that its range is indexed again."""
        with self._lock:
            known = self._fields.get(field)
            if known is not None and piece in known.pieces:
                known.lost(piece, reason)
                self._unwanted.append(piece)
                self.changes += 1

    def rebuild(self, fields: Collection[str]) -> int:
        """Discard the indexes of `fields` and return their number. Lookups scan until they are rebuilt. No I/O."""
        with self._lock:
            if not self._opened:
                self._asked.update(fields)
                return len(fields)
            chosen = [known for text, known in self._fields.items() if text in fields]
            for known in chosen:
                self._unwanted += known.pieces
                known.drop_all("a rebuild was requested")
            self.changes += bool(chosen)
        return len(chosen)

    def indexed_to(self, field: str) -> int:
        """Return the offset below which the field is indexed without gaps."""
        known, end = self._fields.get(field), self.log.high_watermark
        if known is None:
            return self.log.log_start_offset
        return next((low for low, _ in known.gaps(self.log, end)), end)

    @property
    def memory(self) -> int:
        """The bytes used by in-memory parts."""
        return sum(part.size for _, part in self._parts())

    def describe(self, fields: Iterable[IndexField]) -> list[FieldDescription]:
        """Return the statistics of `fields`. A field not configured yet is reported as one gap. No I/O, no lock."""
        now = self._clock.monotonic()
        return [describe(self._fields.get(field.text) or FieldIndex(field, (), now), self.log, now) for field in fields]

    def caught_up(self) -> None:
        """Record that every field is indexed up to the high watermark."""
        end, now = self.log.high_watermark, self._clock.monotonic()
        for known in self._fields.values():
            known.reached(end, end, now)

    def lots(self, piece: AnyPiece) -> Iterable[Postings]:
        """Return the current postings of a part. Raises `IndexDamaged`."""
        if isinstance(piece, IndexFile):
            return piece.lots()
        with self._lock:
            return [piece.snapshot()]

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
            found, damaged = open_directory(self._fs, self._directory, self._owner, wanted, self._cache)
        known, now = self._fields, self._clock.monotonic()
        with self._lock:
            self._fields = {
                field.text: known.get(field.text) or FieldIndex(field, found.get(field.text, ()), now)
                for field in fields
            }
            self._opened = True
        self.rebuild(self._asked)
        self._asked.clear()
        self._extractors.clear()
        for text in known.keys() - set(wanted):
            for piece in known[text].pieces:
                _remove(piece)
        return damaged

    def step(self, pace: Pace) -> bool:
        """Discard obsolete parts, index about `READ_BYTES` of the log, and write completed parts to files.

        Returns False if there was nothing to read. `pace` is called with the bytes read or written, and may raise.
        Raises `CorruptLog`, `LogClosed`, `StorageFailed`, `OSError`.
        """
        self._prune()
        end, began = self.log.high_watermark, self._clock.monotonic()
        gaps = {}
        for text, known in self._fields.items():
            gap = next(known.gaps(self.log, end), None)
            known.reached(end if gap is None else gap[0], end, began)
            if gap is not None:
                gaps[text] = gap
        if not gaps:
            return False
        at = min(low for low, _ in gaps.values())
        chosen = [self._fields[text] for text, gap in gaps.items() if gap[0] == at]
        limit = min(high if low == at else low for low, high in gaps.values())
        sealed = self._sealed_end(at, end)
        parts = [known.part_at(at) for known in chosen]
        for part in parts:
            limit = min(limit, part.base + MAX_SPAN)
        if sealed is not None:
            limit = min(limit, sealed)
        try:
            read = self.log.read(at, READ_BYTES, end)
        except OffsetOutOfRange:
            return True  # the log start offset has advanced
        if read is None or not len(read.data):
            return False
        self._take(memoryview(read.data), limit, chosen, parts, pace)
        elapsed = self._clock.monotonic() - began
        for known, part in zip(chosen, parts, strict=True):
            part.build_seconds += elapsed / len(parts)
            if self._is_complete(known, part, sealed, end):
                self._write_down(known, part, pace)
        return True

    def _take(
        self, data: memoryview, limit: int, chosen: Sequence[FieldIndex], parts: Sequence[MemoryPart], pace: Pace
    ) -> None:
        """Index the batches that begin below `limit`."""
        extractor = self._extractor(chosen)
        for position, header in iter_headers(data):
            if header.base_offset >= limit:
                return
            found = extractor.of_batch(data[position : position + header.size], header)
            with self._lock:
                for known, part, of_field in zip(chosen, parts, found, strict=True):
                    part.add(of_field.terms, max(header.base_offset, part.base))
                    covered = min(header.next_offset, limit)
                    part.covered(covered, header.leader_epoch, header.record_count, of_field.failures)
                    if part not in known.pieces:
                        known.put(part)
            pace(header.size)
            if any(part.size >= MOST_BYTES for part in parts):  # a small read can hold many compressed terms
                return

    def _extractor(self, chosen: Sequence[FieldIndex]) -> Extractor:
        key = tuple(known.field for known in chosen)
        if key not in self._extractors:
            self._extractors[key] = Extractor(key)
        return self._extractors[key]

    def _prune(self) -> None:
        """Discard the parts whose records were deleted or replaced, and delete the files of all discarded parts."""
        with self._lock:
            unwanted, self._unwanted = self._unwanted, []
        for piece in unwanted:
            _remove(piece)
        for known in self._fields.values():
            stale = [piece for piece in known.pieces if not holds(self.log, piece)]
            for piece in stale:
                with self._lock:
                    if piece.next_offset <= self.log.log_start_offset:
                        known.drop(piece)
                    else:
                        known.lost(piece, "the indexed records were replaced")
                _remove(piece)

    def _sealed_end(self, offset: int, end: int) -> int | None:
        """Return the next offset of the segment containing `offset` if it is sealed and below `end`, else None."""
        for segment in self.log.segments:
            if segment.base_offset <= offset < segment.next_offset:
                return segment.next_offset if segment.sealed and segment.next_offset <= end else None
        return None

    def _is_complete(self, known: FieldIndex, part: MemoryPart, sealed: int | None, end: int) -> bool:
        at = part.next_offset
        if part.size >= MOST_BYTES or any(piece.base == at for piece in known.pieces):
            return True
        if sealed is None or at < sealed:
            return at - part.base >= MAX_SPAN
        return part.size >= WORTH_A_FILE or self._sealed_end(at, end) is None

    def _write_down(self, known: FieldIndex, part: MemoryPart, pace: Pace) -> None:
        """Write an in-memory part to a file."""
        text = known.field.text
        span = Span(text, part.base, part.next_offset, part.epoch, part.records, part.terms, part.failures)
        self._write(known, [part], span, part.lots(pace), part.build_seconds, pace)

    def _write(
        self,
        known: FieldIndex,
        sources: Sequence[AnyPiece],
        span: Span,
        lots: Iterable[Postings],
        worked: float,
        pace: Pace,
    ) -> None:
        """Write a file that replaces `sources`. `worked` is the build time already spent, in seconds."""
        clock = self._clock
        began = clock.monotonic() - worked
        directory = self.log.subdirectory(DIRECTORY)
        path = path_of(directory, self._owner, span.field, span.base, span.next_offset)

        def elapsed_ms() -> int:
            return int((clock.monotonic() - began) * 1000)

        write_index(self._fs, path, span, lots, pace, wall_ms=clock.wall_ms(), elapsed_ms=elapsed_ms)
        try:
            file = IndexFile(self._fs, self._cache, path, span.field)
        except IndexDamaged as error:
            raise OSError(errno.EIO, str(error), path) from None
        with self._lock:
            taken = known.put(file, sources)
            if taken:
                known.last_build_ms, known.last_built_at_ms = file.footer.build_ms, file.footer.built_ms
                known.reasons = [row for row in known.reasons if not file.base <= row[0] < file.next_offset]
        if not taken:
            file.remove()

    def spill(self, pace: Pace) -> None:
        """Write the largest in-memory part to a file, to free memory.

        If the write raises `OSError`, the part is discarded and rebuilt later.
        """
        largest = max(self._parts(), key=lambda one: one[1].size, default=None)
        if largest is None:
            return
        known, part = largest
        try:
            self._write_down(known, part, pace)
        except OSError as error:
            with self._lock:
                known.lost(part, f"the index exceeded its memory limit and could not be written: {error}")
                self.changes += 1
            raise

    def merge(self, pace: Pace) -> bool:
        """Merge one run of files, or return False if no merge is needed. Raises `OSError`."""
        for known in self._fields.values():
            for run in runs_of_files(known.current(self.log)):
                chosen = files_to_merge([file.footer.size for file in run])
                if chosen is None:
                    continue
                sources = run[chosen[0] : chosen[1]]
                try:
                    span = merged_span(known.field.text, sources)
                    self._write(known, sources, span, merged_postings(sources), 0.0, pace)
                except IndexDamaged as error:
                    self._verify(known, sources, str(error))
                    return True
                for file in sources:
                    _remove(file)
                return True
        return False

    def _verify(self, known: FieldIndex, files: Sequence[IndexFile], reason: str) -> None:
        """Find and discard the damaged files among the sources of a failed merge."""
        for file in files:
            try:
                file.verify()
            except IndexDamaged:
                self.damaged(known.field.text, file, reason)

    def _parts(self) -> list[tuple[FieldIndex, MemoryPart]]:
        return [(f, piece) for f in self._fields.values() for piece in f.pieces if isinstance(piece, MemoryPart)]


def _remove(piece: AnyPiece) -> None:
    if isinstance(piece, IndexFile):
        with contextlib.suppress(OSError):  # the next startup finds the file again
            piece.remove()
