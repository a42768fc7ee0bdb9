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
from flyq.secondary.index_directory import FOLDER, open_directory, path_of
from flyq.secondary.index_file import IndexFile
from flyq.secondary.memory_part import MOST_BYTES, MemoryPart
from flyq.secondary.merging import files_to_merge, merged_postings, merged_span, runs_of_files
from flyq.secondary.part import MAX_SPAN, IndexDamaged
from flyq.storage.files.file_cache import FileCache
from flyq.storage.log.log import Log

READ_BYTES = 256 * 1024
"""One step of building reads about that much."""
WORTH_A_FILE = MIB
"""A part in memory of that size gets a file when a sealed segment ends; a smaller one waits for the next, if that one
can be indexed at once."""

Pace = Callable[[int], None]


class PartitionIndex:
    """See the module. `open`, `step` and what follows it are called by the one thread that builds."""

    def __init__(self, fs: FileSystem, log: Log, cache: FileCache, clock: Clock) -> None:
        self.log = log
        self._fs = fs
        self._cache = cache
        self._clock = clock
        self._owner = log.identity.topic_id
        self._folder = f"{log.folder}/{FOLDER}"
        self._lock = threading.Lock()
        self._fields: dict[str, FieldIndex] = {}
        self._opened = False
        self.changes = 0
        """Rises when a part was lost: then there is something to build."""
        self._extractors: dict[tuple[IndexField, ...], Extractor] = {}
        self._asked: set[str] = set()
        """To be built anew, asked for before the folder was opened."""
        self._unwanted: list[AnyPiece] = []
        """Dropped; the thread that builds removes their files, before it builds others of the same names."""

    # -- for everybody ------------------------------------------------------------------------------------

    @property
    def fields(self) -> tuple[str, ...]:
        """What is indexed."""
        return tuple(self._fields)

    def pieces(self, field: str) -> tuple[AnyPiece, ...]:
        """The parts of a field's index that may be asked now; none for a field that is not indexed."""
        known = self._fields.get(field)
        return () if known is None else known.current(self.log)

    def find(
        self, piece: AnyPiece, term: bytes, *, prefix: bool, low: int, high: int
    ) -> tuple[int, Sequence[int] | None]:
        """What the part covers up to, and its places (see `IndexPart`). Raises `IndexDamaged`, `OSError`."""
        if isinstance(piece, IndexFile):
            return piece.next_offset, piece.find(term, prefix=prefix, low=low, high=high)
        with self._lock:
            end = piece.next_offset
            return end, piece.find(term, prefix=prefix, low=low, high=min(high, end))

    def damaged(self, field: str, piece: AnyPiece, reason: str) -> None:
        """A look-up met damage: the part is not used again, and built again."""
        with self._lock:
            known = self._fields.get(field)
            if known is not None and piece in known.pieces:
                known.lost(piece, reason)
                self._unwanted.append(piece)
                self.changes += 1

    def rebuild(self, fields: Collection[str]) -> int:
        """Drop the indexes of these fields, so that they are built anew; how many there are. Look-ups read the log
        meanwhile. No I/O."""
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
        """Everything from the log's start up to there is indexed."""
        known, end = self._fields.get(field), self.log.high_watermark
        if known is None:
            return self.log.log_start_offset
        return next((low for low, _ in known.gaps(self.log, end)), end)

    @property
    def memory(self) -> int:
        """Bytes of the parts in memory."""
        return sum(part.size for _, part in self._parts())

    def describe(self, fields: Iterable[IndexField]) -> list[FieldDescription]:
        """The indexes of these fields in numbers; one that nobody has looked after yet is all gap. No I/O, no lock."""
        now = self._clock.monotonic()
        return [describe(self._fields.get(field.text) or FieldIndex(field, (), now), self.log, now) for field in fields]

    def caught_up(self) -> None:
        """There is nothing to do now."""
        end, now = self.log.high_watermark, self._clock.monotonic()
        for known in self._fields.values():
            known.reached(end, end, now)

    def lots(self, piece: AnyPiece) -> Iterable[Postings]:
        """All that a part holds now. Raises `IndexDamaged`."""
        if isinstance(piece, IndexFile):
            return piece.lots()
        with self._lock:
            return [piece.snapshot()]

    # -- building -----------------------------------------------------------------------------------------

    def configure(self, fields: Sequence[IndexField]) -> list[str]:
        """Index these from now on: files that are there are taken up, those of other fields removed. Returns what was
        damaged. Raises `OSError`."""
        wanted = [field.text for field in fields]
        if self._opened and wanted == list(self._fields):
            return []
        found: dict[str, list[IndexFile]] = {}
        damaged: list[str] = []
        if not self._opened:
            found, damaged = open_directory(self._fs, self._folder, self._owner, wanted, self._cache)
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
        """Do a little of what is to do: drop what is of no use any more, read about `READ_BYTES` of what is not
        indexed, write down what is complete. False = there was nothing to read. `pace` is told what was read and
        written, and may raise. Raises `CorruptLog`, `LogClosed`, `StorageFailed`, `OSError`."""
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
            return True  # the log's start has moved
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
        """Drop parts below the log's start, and those whose records the log does not hold any more; remove files."""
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
        """Where the sealed segment ends that holds `offset`, if all of it may be indexed."""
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
        """Give a part in memory a file."""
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
        """`worked`: seconds that the new file has cost already."""
        clock = self._clock
        began = clock.monotonic() - worked
        folder = self.log.subfolder(FOLDER)
        path = path_of(folder, self._owner, span.field, span.base, span.next_offset)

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
        """Write down the largest part in memory: there is too much of them. Without room on the disk it is dropped, and
        built again later. Raises `OSError`."""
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
        """Put some files together; False = that is not needed. Raises `OSError`."""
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
        """One of them is damaged."""
        for file in files:
            try:
                file.verify()
            except IndexDamaged:
                self.damaged(known.field.text, file, reason)

    def _parts(self) -> list[tuple[FieldIndex, MemoryPart]]:
        return [(f, piece) for f in self._fields.values() for piece in f.pieces if isinstance(piece, MemoryPart)]


def _remove(piece: AnyPiece) -> None:
    if isinstance(piece, IndexFile):
        with contextlib.suppress(OSError):  # else the next start finds it
            piece.remove()
