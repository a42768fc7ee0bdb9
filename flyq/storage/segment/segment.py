"""A segment: a log file named after its base offset, with an offset index and a time index.

The last segment is active: one thread appends to it, and its index is in memory. The others are sealed and immutable.
Concurrent readers see only complete batches, because `size` and `next_offset` are updated after the write.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterable, Iterator

from flyq.host.filesystem import Buffer, File, FileSystem
from flyq.model.errors import CorruptLog
from flyq.model.limits import CLOCK_SKEW_MS
from flyq.storage.files.failures import cannot_write, storage_error
from flyq.storage.files.file_cache import FileCache, Token
from flyq.storage.files.log_types import NO_TIMESTAMP, SegmentInfo
from flyq.storage.segment.active_index import ActiveIndex, IndexJournal, ScanStart
from flyq.storage.segment.index_format import OFFSETS, TIMES, Footer
from flyq.storage.segment.index_strategy import Wants
from flyq.storage.segment.scan import Damage, Fields, scan, scan_runs
from flyq.storage.segment.sealed_index import IndexDamaged, SealedIndex, write_sealed

LOG_SUFFIX = ".log"
DELETED_SUFFIX = ".deleted"
TRANSACTIONS_SUFFIX = ".txn"
INDEX_SUFFIXES = (OFFSETS.suffix, TIMES.suffix)
SEGMENT_SUFFIXES = (LOG_SUFFIX, *INDEX_SUFFIXES, TRANSACTIONS_SUFFIX)


class ShortWrite(OSError):
    """A write was incomplete, and the file was truncated to its previous size."""


class TruncationFailed(OSError):
    """Truncating after a failed write also failed, so the file may end in a partial batch."""


def stem_of(directory: str, base_offset: int) -> str:
    """Path of a segment's files without their suffix."""
    return f"{directory}/{base_offset:020d}"


class Segment:
    """The offsets [base_offset, next_offset), stored in `size` bytes.

    `retired` is set once the segment is replaced, removed or closed. `strategy` is the index strategy's tag and the
    predicate that selects the batches to index. Methods raise `OSError` unless stated otherwise.
    """

    def __init__(
        self, fs: FileSystem, cache: FileCache, directory: str, base_offset: int, strategy: tuple[str, Wants]
    ) -> None:
        self._fs = fs
        self._cache = cache
        self._directory = directory
        self._strategy = strategy
        self._token = Token()
        self._append_file: File | None = None
        self._synced_size = 0
        self._syncing = threading.Lock()
        self.eviction_error: OSError | None = None
        """The failure of a flush for the file cache, which the next `sync` raises (S3)."""
        self._rebuilding = threading.RLock()
        self.stem = stem_of(directory, base_offset)
        self.suffix = LOG_SUFFIX
        self.base_offset = base_offset
        self.next_offset = base_offset
        self.size = 0
        self.max_timestamp = NO_TIMESTAMP
        self.first_append_ms = 0
        """Wall time of the first append, or 0 if there was none."""
        self.last_append_ms = 0
        """Wall time at or after the last append, or 0 if unknown."""
        self.last_used = 0
        """Monotonic time (ms) at or after the last append. The file cache closes the least recently used first."""
        self.sealed = False
        self.retired = False
        self.index: ActiveIndex | SealedIndex
        self.journal: IndexJournal | None = None
        """Appends the active segment's index entries to its index files. None once the segment is sealed."""

    @classmethod
    def new_active(
        cls, fs: FileSystem, cache: FileCache, directory: str, base_offset: int, strategy: tuple[str, Wants]
    ) -> Segment:
        """Return an empty active segment without touching the disk. Call `create_file` unless the file exists."""
        segment = cls(fs, cache, directory, base_offset, strategy)
        segment.begin_index(strategy)
        return segment

    def begin_index(self, strategy: tuple[str, Wants]) -> None:
        """Give an empty active segment a new index."""
        self._strategy = strategy
        self.index = ActiveIndex(*strategy)
        self.journal = IndexJournal(self._fs, self.stem, self.base_offset, strategy[0])

    @classmethod
    def from_footer(
        cls, fs: FileSystem, cache: FileCache, directory: str, footer: Footer, strategy: tuple[str, Wants]
    ) -> Segment:
        """Return the sealed segment that an index footer describes. `strategy` is used if the index must be rebuilt."""
        segment = cls(fs, cache, directory, footer.base_offset, strategy)
        segment.next_offset = footer.next_offset
        segment.size = segment._synced_size = footer.log_size
        segment.max_timestamp = footer.max_timestamp
        segment.sealed = True
        segment.index = SealedIndex(fs, cache, segment.stem, footer)
        return segment

    @property
    def path(self) -> str:
        """The log file."""
        return self.stem + self.suffix

    @property
    def info(self) -> SegmentInfo:
        """The segment's offsets, size and largest timestamp."""
        return SegmentInfo(self.base_offset, self.next_offset, self.size, self.max_timestamp, self.sealed)

    def info_at(self, now_ms: int, monotonic_ms: int, tolerance_ms: int) -> SegmentInfo:
        """Return `info` with `newest_ms` as its timestamp, for retention and compaction."""
        newest_ms = self.newest_ms(now_ms, monotonic_ms, tolerance_ms)
        return SegmentInfo(self.base_offset, self.next_offset, self.size, newest_ms, self.sealed)

    def newest_ms(self, now_ms: int, monotonic_ms: int, tolerance_ms: int) -> int:
        """Return the time from which the segment's age is measured, normally its largest timestamp.

        While the largest timestamp is over `tolerance_ms` in the future, the time of the last append is used instead.
        Once the clock catches up, the timestamp applies again, because the clock may have been slow at the append.

        If the last append is in the future too, the clock was wrong then or is wrong now. The monotonic clock gives an
        age that is safe in both cases.
        """
        if not self.last_append_ms or self.max_timestamp <= now_ms + tolerance_ms:
            return self.max_timestamp
        if self.last_append_ms <= now_ms + CLOCK_SKEW_MS:
            return self.last_append_ms
        return now_ms - (monotonic_ms - self.last_used)

    def recover_last_append_ms(self, now_ms: int, monotonic_ms: int, later: Iterable[Segment]) -> None:
        """Set `last_append_ms` after a restart. `later` yields the segments that follow this one.

        The file's modification time is used only if the largest timestamp is in the future, because copying or
        restoring the file can change the modification time. The result is not capped at `now_ms`: otherwise a broker
        that starts before its clock is set would expire all records once the clock is corrected.
        """
        modified_ms = self._fs.file_times(self.path).modified_ms if self.max_timestamp > now_ms else 0
        self.last_append_ms = modified_ms if modified_ms > 0 else now_ms
        self.last_used = monotonic_ms
        if modified_ms <= now_ms + CLOCK_SKEW_MS:
            return
        # Use the time of a later segment, so that a restart does not reset the age. It is trusted only if the clocks of
        # the producer and the broker agreed on it.
        for segment in later:
            if segment.size and segment.max_timestamp <= now_ms:
                written_ms = self._fs.file_times(segment.path).modified_ms
                if abs(written_ms - segment.max_timestamp) <= CLOCK_SKEW_MS:
                    self.last_append_ms = written_ms
                return

    # -- Files ----------------------------------------------------------------------------------------------

    def create_file(self) -> None:
        """Create the empty log file. The caller syncs the directory."""
        self._append_file = self._fs.open_append(self.path, exclusive=True)
        self._cache.opened_for_append(self._token, self)

    def open_for_append(self) -> File:
        """Return the file to append to, opening it if needed. Raises `CorruptLog` if its size changed externally."""
        file = self._append_file
        if file is None:
            file = self._fs.open_append(self.path)
            if file.size() != self.size:
                actual_size = file.size()
                file.close()
                raise CorruptLog(
                    f"{self.path} has {actual_size} bytes, expected {self.size}: another process may be writing to it",
                    {"folder": self._directory, "offset": self.next_offset},
                )
            self._append_file = file
            self._cache.opened_for_append(self._token, self)
        return file

    def truncate_and_open(self, size: int) -> File:
        """Truncate the file to `size`, which must be the segment's size, and keep it open. The caller syncs it."""
        file = self._fs.open_append(self.path)
        if file.size() > size:
            file.truncate(size)
        self._append_file = file
        self._cache.opened_for_append(self._token, self)
        return file

    @property
    def is_open(self) -> bool:
        """Whether the file is open for appending."""
        return self._append_file is not None

    @property
    def is_synced(self) -> bool:
        """Whether the file's own syncs have covered every write."""
        return self._synced_size == self.size

    def close_if_clean(self) -> bool:
        """Close the append handle unless it has unsynced bytes, and return whether it is closed.

        The file cache is shared, so it may call this from the worker thread of any log.
        """
        if self.is_synced:
            self._append_file = None  # an append in flight holds its own reference
        return self._append_file is None

    def sync_for_eviction(self) -> None:
        """Sync the file so that the file cache can close it. An error is saved, and raised by the next `sync`.

        The file cache is shared, so it may call this from the worker thread of any log.
        """
        # The OS reports a write error only once, so `sync` must neither overlap this call nor miss its error.
        with self._syncing:
            size, file = self.size, self._append_file
            if file is None or self.eviction_error is not None:
                return
            try:
                file.sync()
            except OSError as error:
                self.eviction_error = error
            else:
                self._synced_size = max(size, self._synced_size)

    def close_append(self) -> None:
        """Release the append handle. The file closes when the last reader drops its reference."""
        self._append_file = None
        self._cache.closed_for_append(self._token)

    def file(self) -> File:
        """Return the log file for reading, opening it if needed. Raises `FileNotFoundError` once it is unlinked."""
        return self._append_file or self._cache.get(self._token, self._open_read)

    def file_if_open(self) -> File | None:
        """The log file if it is open."""
        return self._append_file or self._cache.peek(self._token)

    def _open_read(self) -> File:
        for path in (self.path, self.stem + LOG_SUFFIX):
            with contextlib.suppress(FileNotFoundError):  # compaction or deletion may have just renamed the file
                return self._fs.open_read(path)
        return self._fs.open_read(self.stem + LOG_SUFFIX + DELETED_SUFFIX)

    def retire(self) -> None:
        """Mark the segment as no longer part of the log, and release its files."""
        self.retired = True
        self.close_append()
        self._cache.forget(self._token)
        if isinstance(self.index, SealedIndex):
            self.index.forget()

    # -- Appending ------------------------------------------------------------------------------------------

    def write(self, data: Buffer) -> int:
        """Append all of `data` or nothing, and return its position.

        After an `OSError`, including `ShortWrite`, the file has its old size, unless the error is `TruncationFailed`.
        """
        file = self._append_file or self.open_for_append()
        position = self.size
        try:
            written = file.append((data,))
        except OSError:
            self._undo_write(file)
            raise
        if written != len(data):
            self._undo_write(file)
            raise ShortWrite(f"only {written} of {len(data)} bytes were written")
        return position

    def _undo_write(self, file: File) -> None:
        # The truncation needs a sync too. -1 never equals `size`, so the file counts as unsynced.
        self._synced_size = -1
        try:
            file.truncate(self.size)
        except OSError as error:
            raise TruncationFailed(f"could not truncate {self.path} after a failed write: {error}") from error

    def index_batch(self, position: int, base_offset: int, max_timestamp: int) -> None:
        """Index a batch that was written at `position`."""
        self.index.index_batch(position, base_offset - self.base_offset, self.max_timestamp)
        if max_timestamp > self.max_timestamp:
            self.max_timestamp = max_timestamp

    def index_run(self, position: int, data: Buffer) -> None:
        """Index whole, valid batches that were written at `position`."""
        assert isinstance(self.index, ActiveIndex)
        self.max_timestamp = self.index.index_run(position, data, self.base_offset, self.max_timestamp)

    def grow(self, size: int, next_offset: int) -> None:
        """Publish written and indexed batches to readers."""
        self.size += size
        self.next_offset = next_offset

    def sync(self, *, always: bool = False) -> None:
        """Fsync everything appended before the call.

        With `always`, sync even a closed, clean file: an earlier process's truncation may be only in the page cache.
        """
        size, file = self.size, self._append_file
        if file is None:
            if self._synced_size >= size and not always:
                return
            file = self._fs.open_append(self.path)
        with self._syncing:
            if self.eviction_error is not None:
                raise self.eviction_error
            file.sync()
            self._synced_size = max(size, self._synced_size)

    def mark_synced(self) -> None:
        """Record that the segment's current contents are on disk."""
        self._synced_size = self.size

    @property
    def pending_entries(self) -> int:
        """The number of index entries not yet written to the index files."""
        if self.journal is None or not isinstance(self.index, ActiveIndex):
            return 0
        return self.journal.pending(self.index)

    def write_journal(self) -> None:
        """Append new index entries to the index files."""
        if self.journal is not None and isinstance(self.index, ActiveIndex):
            self.journal.write(self.index)

    def seal_index(self) -> SealedIndex:
        """Durably write the sealed index. The segment stays active until `mark_sealed` is called."""
        assert isinstance(self.index, ActiveIndex)
        footer = self.footer(self.index)
        if self.journal is not None:
            self.journal.reset()  # the sealed index replaces the journal's files
        write_sealed(self._fs, self._directory, self.stem, self.index.sealed(footer))
        return SealedIndex(self._fs, self._cache, self.stem, footer)

    def mark_sealed(self, index: SealedIndex | ActiveIndex) -> None:
        """Mark the segment as sealed, using `index`."""
        self.index = index
        self.journal = None
        self.sealed = True
        self.close_append()

    def use_final_names(self) -> None:
        """Switch a compacted segment to its final file names after compaction has renamed its files into place."""
        assert isinstance(self.index, ActiveIndex)
        self.suffix = LOG_SUFFIX
        self.index = SealedIndex(self._fs, self._cache, self.stem, self.footer(self.index))

    def footer(self, index: ActiveIndex) -> Footer:
        return Footer(self.base_offset, self.next_offset, self.size, self.max_timestamp, index.entries, 0, index.tag)

    # -- Searching ------------------------------------------------------------------------------------------

    def locate(self, offset: int) -> ScanStart:
        """Return where to start scanning for `offset`, rebuilding a damaged index first. Raises `CorruptLog`."""
        return self._search_index(lambda index: index.locate(offset - self.base_offset))

    def locate_cached(self, offset: int) -> ScanStart | None:
        """Like `locate`, but return None if the index is damaged or not in memory."""
        index = self.index
        if isinstance(index, SealedIndex) and not index.is_mapped():
            return None
        try:
            return index.locate(offset - self.base_offset)
        except (IndexDamaged, OSError):
            return None

    def locate_position(self, position: int) -> ScanStart:
        """The last indexed batch at or before byte `position` of the log file. Raises `CorruptLog`."""
        return self._search_index(lambda index: index.locate_position(position))

    def locate_time(self, timestamp: int) -> ScanStart:
        """An indexed batch before which every record is older than `timestamp`. Raises `CorruptLog`."""
        return self._search_index(lambda index: index.locate(index.locate_time(timestamp)))

    def _search_index(self, search: Callable[[ActiveIndex | SealedIndex], ScanStart]) -> ScanStart:
        index = self.index
        try:
            return search(index)
        except IndexDamaged:
            self.rebuild_index(instead_of=index)
        try:
            return search(self.index)
        except IndexDamaged:  # the rebuilt file is unreadable too, so keep the index in memory
            self.index = self.build_index(self._strategy)
            return search(self.index)

    def scan(self, scan_start: ScanStart, *, verify: bool = True) -> Iterator[tuple[int, Fields, memoryview]]:
        """Iterate over the batches from an index entry to the end of the segment. Raises `Damage`."""
        return scan(self.file(), scan_start.position, self.size, self.base_offset + scan_start.relative, verify=verify)

    # -- Indexes --------------------------------------------------------------------------------------------

    def build_index(self, strategy: tuple[str, Wants]) -> ActiveIndex:
        """Build an in-memory index from the log file. Raises `CorruptLog` on damage or an unexpected end offset."""
        index, newest, next_offset = ActiveIndex(*strategy), NO_TIMESTAMP, self.base_offset
        try:
            for position, _, run, data in scan_runs(self.file(), 0, self.size, self.base_offset):
                newest = index.index_run(position, data, self.base_offset, newest)
                next_offset = run.next_offset
        except Damage as damage:
            raise corrupt(self, damage.offset, str(damage)) from None
        if next_offset != self.next_offset:
            raise corrupt(self, next_offset, f"the segment ends at offset {next_offset}, expected {self.next_offset}")
        self.max_timestamp = newest
        return index

    def rebuild_index(
        self, strategy: tuple[str, Wants] | None = None, *, instead_of: ActiveIndex | SealedIndex | None = None
    ) -> None:
        """Rebuild a sealed segment's index and rename it into place, or keep it in memory if the disk is full.

        `instead_of` is the index that the caller wants replaced; nothing happens if another thread has already replaced
        it. Raises `CorruptLog` and keeps the old index if the log file is damaged.
        """
        with self._rebuilding:
            old = self.index
            if instead_of is not None and old is not instead_of:
                return
            self.install_index(self.build_index(strategy or self._strategy))

    def install_index(self, rebuilt: ActiveIndex) -> None:
        """Write an index from `build_index` to disk and start using it."""
        with self._rebuilding:
            old = self.index
            if self.retired:  # the file names may now belong to another segment
                self.index = rebuilt
                return
            footer = self.footer(rebuilt)
            try:
                write_sealed(self._fs, self._directory, self.stem, rebuilt.sealed(footer))
            except OSError as error:
                if not cannot_write(error):
                    raise storage_error(error, f"rebuilding the index of {self.path}") from error
                self.index = rebuilt
            else:
                self.index = SealedIndex(self._fs, self._cache, self.stem, footer)
            if isinstance(old, SealedIndex):
                old.forget()


def corrupt(segment: Segment, offset: int, reason: str) -> CorruptLog:
    """The error for a damaged segment."""
    return CorruptLog(
        f"{segment.path} is damaged: {reason}",
        {"folder": segment.stem.rpartition("/")[0], "offset": offset, "reason": reason},
    )
