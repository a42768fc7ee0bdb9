"""The durable Raft journal. One thread owns it, and every call blocks.

Invariant: all entries up to `end_index` are on disk. A group of entries is stored with one write and one fdatasync. A
rewrite replaces the file (RF3c, RF5). After a failed write the contents are unknown, so all further writes are refused
(RF2). A full disk is recoverable: the partial group is durably truncated before the error is raised.

A record is an entry as stored in the file. Each group starts with the index of the last entry that was already durable.

While entries are appended, zeros follow the last group, and later groups overwrite them. A flush that lengthens a file
also commits the file system's own journal, which takes a second flush of the device. Recovery does not use the file's
length, so the zeros do not change its result (RF3).
"""

from __future__ import annotations

import contextlib
import errno
from array import array
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import TypeAlias, TypeVar, TypeVarTuple

from flyq.host.fair_turns import yield_gil
from flyq.host.filesystem import DISK_FULL_ERRNOS, FileSystem, NothingReplaced, write_durably
from flyq.model.errors import CorruptState, StorageFull
from flyq.model.limits import KIB, MAX_JOURNAL_BYTES, MIB, RAFT_DISK_MARGIN
from flyq.model.units import format_size
from flyq.raft.journal_format import (
    GROUP_SIZE,
    RECORD_HEAD_SIZE,
    RESTORE_ADVICE,
    Entry,
    JournalHeader,
    encode_group,
    encode_header,
    encode_record,
    record_at,
    scan,
)

T = TypeVar("T")
_Arguments = TypeVarTuple("_Arguments")
RandomBytes: TypeAlias = Callable[[int], bytes]
PART_BYTES = MIB // 4
"""A journal is rewritten in parts, because it grows during a long snapshot and a large copy stalls the event loop."""
PADDING_BYTES = 64 * KIB
"""The zeros behind a group that lengthens the file. They have room for hundreds of small commands, and take only a
small part of `RAFT_DISK_MARGIN`."""

HeaderCheck: TypeAlias = Callable[[JournalHeader, int], None]


def check_free_space(fs: FileSystem, path: str, size: int) -> None:
    """Raise `StorageFull` if writing `size` bytes to the disk of `path` would leave less than RAFT_DISK_MARGIN free.

    A write that is refused in advance is recoverable, unlike one that fails.
    """
    free = fs.disk_usage(path.rpartition("/")[0]).free
    if free < size + RAFT_DISK_MARGIN:
        raise StorageFull(
            f"the disk of {path} has {format_size(free)} free, too little for {format_size(size)} of metadata; "
            "free some space and try again"
        )


def replace(fs: FileSystem, path: str, data: bytes | list[bytes]) -> None:
    """Replace a file durably. Raises `StorageFull`, with nothing changed, if the disk is full."""
    try:
        write_durably(fs, path, data)
    except NothingReplaced as error:
        raise _disk_full_error(path) from error


def _disk_full_error(path: str) -> StorageFull:
    return StorageFull(f"the disk of {path} is full: nothing was written; free some space and try again")


class Journal:
    """An open journal whose records are all on disk. A journal is sealed if it ends with an empty group (RF3c)."""

    def __init__(
        self, fs: FileSystem, path: str, header: JournalHeader, positions: Iterable[int], end_term: int
    ) -> None:
        self._fs = fs
        self._path = path
        self._header = header
        self._file = fs.open_append(path)
        self._overwriter = fs.open_overwrite(path)
        self._size = self._file.size()
        self._padded_size = self._size
        self._positions = array("Q", positions)
        self._end_term = end_term
        self._sealed = True
        self._failed = False

    @classmethod
    def create(cls, fs: FileSystem, path: str, header: JournalHeader, entries: Iterable[Entry] = ()) -> Journal:
        """Replace any file at `path` with a durable, sealed journal of `entries` (RF3c).

        On `StorageFull` the existing file is unchanged.
        """
        parts, part = [], bytearray(encode_header(header))
        positions: list[int] = []
        position, end_index, end_term = header.size, header.base_index, header.base_term
        for entry in entries:
            if not positions:
                part += encode_group(header.salt, position, header.base_index)
                position = len(part)
            if len(part) >= PART_BYTES:
                parts.append(bytes(part))
                part.clear()
            positions.append(position)
            part += encode_record(header.salt, entry)
            position, end_index, end_term = position + _record_size(entry), entry.index, entry.term
        replace(fs, path, [*parts, bytes(part + encode_group(header.salt, position, end_index))])
        return cls(fs, path, header, positions, end_term)

    @classmethod
    def open(cls, fs: FileSystem, path: str, check: HeaderCheck) -> tuple[Journal, list[Entry]]:
        """Open a journal, make it durable (RF3a) and return it with its entries.

        `check` receives the header and the last index. If `check` raises, or if this method raises `CorruptState`, the
        file is unchanged.

        The valid part is copied to a new file and sealed. Syncing the old file is not enough: after a failed fsync,
        reads can return cached pages that no later fsync would write. If the disk is too full for the copy, the old
        file is synced and any torn write is truncated in place.
        """
        data = fs.read_bytes(path, limit=MAX_JOURNAL_BYTES)
        scanned = scan(data, path)
        end, end_index = scanned.end, scanned.header.base_index + len(scanned.entries)
        check(scanned.header, end_index)
        seal = encode_group(scanned.header.salt, end, end_index)
        try:
            check_free_space(fs, path, end + len(seal))
            replace(fs, path, data[:end] + seal)
            sealed = True
        except StorageFull:
            sealed = False
        end_term = scanned.entries[-1].term if scanned.entries else scanned.header.base_term
        journal = cls(fs, path, scanned.header, scanned.positions, end_term)
        if not sealed:
            journal._truncate(end)
        return journal, scanned.entries

    @property
    def header(self) -> JournalHeader:
        """The file's header: the cluster id, the salt, and the base (the index and term before the first record)."""
        return self._header

    @property
    def size(self) -> int:
        """The file size in bytes, without the zeros at its end."""
        return self._size

    @property
    def end_index(self) -> int:
        """The index of the last record, or `header.base_index` if there are no records."""
        return self._header.base_index + len(self._positions)

    @property
    def end_term(self) -> int:
        """The term at `end_index`."""
        return self._end_term

    def term_at(self, index: int) -> int | None:
        """Return the term at `index`, or None if `index` is outside `header.base_index` to `end_index`."""
        if index == self._header.base_index:
            return self._header.base_term
        if not self._header.base_index < index <= self.end_index:
            return None
        return self._read(index, index + 1)[0].term

    def append_group(self, entries: Sequence[Entry]) -> None:
        """Append `entries`, which must continue from `end_index` without gaps, with one fdatasync.

        After `StorageFull` nothing has changed. After `OSError` the journal is unusable.
        """
        group = encode_group(self._header.salt, self._size, self.end_index, entries)
        check_free_space(self._fs, self._path, len(group))
        position = self._size + GROUP_SIZE
        self._change(self._write, group, PADDING_BYTES)
        for entry in entries:
            self._positions.append(position)
            position += _record_size(entry)
        self._end_term = entries[-1].term
        self._sealed = False

    def truncate_from(self, index: int) -> None:
        """Durably remove the records from `index` on, before anything else is written (RF3b).

        Raises `ValueError` for an index outside the journal.
        """
        end_term = self.term_at(index - 1)
        if end_term is None or index > self.end_index:
            raise ValueError(
                f"index {index} is outside the journal's range, {self._header.base_index} to {self.end_index}"
            )
        slot = index - self._header.base_index - 1
        self._truncate(self._positions[slot])
        del self._positions[slot:]
        self._end_term = end_term

    def seal(self) -> None:
        """Append an empty group, so that corruption of any record can be distinguished from a torn write.

        The zeros at the end are removed. This does nothing on a full disk or after a failed write. A failed write may
        have left complete records in the file, so the empty group could be encoded with the wrong byte position and
        durable index.
        """
        if self._sealed or self._failed:
            return
        group = encode_group(self._header.salt, self._size, self.end_index)
        with contextlib.suppress(StorageFull):
            check_free_space(self._fs, self._path, len(group))
            self._change(self._write, group, 0)
            if self._padded_size > self._size:
                self._truncate(self._size)
            self._sealed = True

    def rewritten(self, index: int, term: int, salt: bytes) -> Journal:
        """Replace this journal with one that starts after a durable snapshot at `index` and `term` (RF3, RF5).

        Later records are kept, unless this journal has another term at `index`. After `StorageFull` this journal
        remains usable.
        """
        keep = self._read_from(index + 1) if self.term_at(index) == term else ()
        header = JournalHeader(self._header.cluster_id, index, term, salt)
        new_journal = self._change(Journal.create, self._fs, self._path, header, keep)
        self.close()
        return new_journal

    def close(self) -> None:
        """Close the file; idempotent."""
        self._file.close()
        self._overwriter.close()

    def _read_from(self, start: int) -> Iterator[Entry]:
        """Yield the records from `start` on, reading about `PART_BYTES` at a time."""
        first = self._header.base_index + 1
        while start <= self.end_index:
            stop = first + bisect_left(self._positions, self._positions[start - first] + PART_BYTES)
            yield from self._read(start, stop)
            start = stop
            yield_gil()

    def _read(self, start: int, stop: int) -> list[Entry]:
        """Read the records from `start` up to, but not including, `stop`."""
        positions = self._positions[start - self._header.base_index - 1 : stop - self._header.base_index - 1]
        if not positions:
            return []
        stop_slot = stop - self._header.base_index - 1
        end = self._positions[stop_slot] if stop_slot < len(self._positions) else self._size
        data = bytes(self._file.pread(end - positions[0], positions[0]))
        decoded = [record_at(data, position - positions[0], self._header.salt) for position in positions]
        entries = [entry for entry in decoded if entry is not None]
        if [entry.index for entry in entries] != list(range(start, stop)):
            raise CorruptState(f"{self._path} was damaged while the broker was running; {RESTORE_ADVICE}")
        return entries

    def _write(self, data: bytes, padding: int) -> None:
        """Durably write behind the last group. If that lengthens the file, add `padding` zeros."""
        try:
            self._overwriter.write_at(self._size, data)
        except OSError as error:
            if error.errno not in DISK_FULL_ERRNOS:
                raise
            self._file.truncate(self._size)  # a part may have been written
            self._padded_size = self._size
            self._file.sync()
            raise _disk_full_error(self._path) from None
        self._size += len(data)
        if self._size > self._padded_size:
            self._padded_size = self._size + (self._append_zeros(padding) if padding else 0)
        self._file.sync()

    def _append_zeros(self, count: int) -> int:
        """Return the number of zeros that had room. They only save time, so a full disk is not an error."""
        try:
            return self._file.append([bytes(count)])
        except OSError as error:
            if error.errno not in DISK_FULL_ERRNOS:
                raise
            return 0

    def _truncate(self, end: int) -> None:
        def truncate() -> None:
            if end < self._padded_size:
                self._file.truncate(end)
                self._size = end
                self._padded_size = end
            self._file.sync()

        self._change(truncate)
        self._sealed = False

    def _change(self, write: Callable[[*_Arguments], T], *arguments: *_Arguments) -> T:
        """Call a function that changes the file, unless an earlier one has failed (RF2)."""
        if self._failed:
            raise OSError(errno.EIO, "an earlier write failed", self._path)
        self._failed = True
        try:
            result = write(*arguments)
        except StorageFull:  # the file is unchanged
            self._failed = False
            raise
        self._failed = False
        return result


def _record_size(entry: Entry) -> int:
    return RECORD_HEAD_SIZE + len(entry.command)
