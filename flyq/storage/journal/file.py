"""Creates, writes, reads and removes the file of the append journal (S14).

The file has its final name only while `flyq.meta` announces it, and `flyq.meta` announces it only while it exists under
its final or its temporary name. So older releases never ignore a journal, and a missing one is noticed. While
entries are pending, an empty temporary file and the announcement stay.
"""

from __future__ import annotations

import errno
import secrets
from collections.abc import Iterator
from contextlib import closing

from flyq.host.bulk_writes import SliceSize
from flyq.host.filesystem import FileSystem, OverwritableFile, write_durably
from flyq.model.limits import KIB
from flyq.storage.datadir.directory import announce_journal, is_journal_announced
from flyq.storage.files.failures import is_full
from flyq.storage.files.log_types import JournalEntry
from flyq.storage.journal.format import BLOCK, NONCE_BYTES, Contents, decode_journal, encode_group, encode_header
from flyq.storage.journal.space import JournalSpace

JOURNAL_FILE = "append-journal"
PENDING_FILE = "append-journal.pending"
MIN_JOURNAL_BYTES = 128 * KIB
_FREE_SPACE_DIVISOR = 50
"""The journal takes at most 2% of the free space, so that the default disk reserve has room for its replay (S7)."""
_ZEROS_PER_WRITE = 256 * KIB
"""A buffer for a whole slice would add up to 8 MiB to the broker's memory."""


class JournalFile:
    """The journal of a locked data directory. Methods block and must not overlap.

    They raise `OSError`, or the errors of `read_directory_meta`.
    """

    def __init__(self, fs: FileSystem, data_dir: str) -> None:
        self._fs = fs
        self.data_dir = data_dir
        self.path = f"{data_dir}/{JOURNAL_FILE}"
        self._temporary = f"{self.path}.tmp"
        self.pending_path = f"{data_dir}/{PENDING_FILE}"
        self._file: OverwritableFile | None = None

    def create(self, size: int) -> Iterator[JournalSpace | None]:
        """Create an empty journal of about `size` bytes, unless space is short. After an error, call `remove`.

        Yields None after each slice of the file (S15), and finally the journal's space.
        """
        affordable = self._fs.disk_usage(self.data_dir).free // _FREE_SPACE_DIVISOR
        if affordable < MIN_JOURNAL_BYTES:
            return
        size = max(MIN_JOURNAL_BYTES, min(size, affordable)) // BLOCK * BLOCK
        nonce = secrets.token_bytes(NONCE_BYTES)
        space = JournalSpace(nonce, size)
        file = self._file = self._fs.open_overwrite(self._temporary)
        file.truncate(0)
        # Unlike fallocate, written zeros leave no file system metadata for later flushes to update.
        written, pace = 0, SliceSize()
        while size - written > pace.bytes:
            _write_zeros(file, written, pace.bytes)
            written += pace.bytes
            pace.flush(file)
            yield None
        _write_zeros(file, written, size - written)
        for position in (0, size - BLOCK):
            file.write_at(position, encode_header(nonce, size))
        file.write_at(*space.next_group(()))
        file.sync()
        file.start_write_back(0)  # drops the large cached pages, which each small write would dirty as a whole
        self._fs.sync_dir(self.data_dir)
        announce_journal(self._fs, self.data_dir, True)
        self._rename(self._temporary, self.path)
        file.close()
        self._file = self._fs.open_overwrite(self.path)  # so that errors have the final name
        yield space

    def write(self, position: int, group: bytes, erase: tuple[int, int] = (0, 0)) -> bool:
        """Write and flush a group, and zeros at the position and length in `erase`.

        Returns False if a write found no space, as on a copy-on-write file system.
        """
        assert self._file is not None
        try:
            _write_zeros(self._file, *erase)
            self._file.write_at(position, group)
        except OSError as error:
            if not is_full(error):
                raise
            return False
        self._file.sync()
        return True

    def read(self) -> Contents:
        """Return what an earlier process left to replay."""
        if not self._fs.exists(self.path):
            missing = not self._fs.exists(self._temporary) and is_journal_announced(self._fs, self.data_dir)
            return Contents([], "is missing" if missing else "")
        data, damage = bytearray(), ""
        with closing(self._fs.open_read(self.path)) as file:
            for position in range(0, file.size(), BLOCK):
                try:
                    data += file.pread(BLOCK, position)
                except OSError as error:
                    if error.errno != errno.EIO:
                        raise
                    data += bytes(BLOCK)
                    damage = f"cannot be read at byte {position}"
        contents = decode_journal(data)
        return Contents(contents.entries, damage or contents.damage)

    def read_pending(self) -> list[JournalEntry]:
        """Return the entries that wait for a missing directory. Their loss has been reported, so damage is not."""
        if not self._fs.exists(self.pending_path):
            return []
        return decode_journal(self._fs.read_bytes(self.pending_path)).entries

    def write_pending(self, entries: list[JournalEntry]) -> None:
        """Durably replace those entries."""
        if entries:
            nonce = secrets.token_bytes(NONCE_BYTES)
            group = encode_group(nonce, 0, 0, entries)
            header = encode_header(nonce, len(group) + 2 * BLOCK)
            write_durably(self._fs, self.pending_path, header + group + header)
            return
        for path in filter(self._fs.exists, (self.pending_path, f"{self.pending_path}.tmp")):
            self._fs.unlink(path)
            self._fs.sync_dir(self.data_dir)

    def remove(self) -> None:
        """Durably remove the journal, if there is one. Every log with an entry in it must have been synced."""
        self.close()
        if self._fs.exists(self.path):
            self._rename(self.path, self._temporary)
        has_pending = self._fs.exists(self.pending_path)
        if not self._fs.exists(self._temporary) and not has_pending:
            announce_journal(self._fs, self.data_dir, False)
            return
        self._fs.sync_dir(self.data_dir)  # an earlier attempt may have failed between a rename and its sync
        with closing(self._fs.open_overwrite(self._temporary)) as file:
            file.truncate(0)  # on a full disk, this makes room for the next write
        if has_pending:
            self._fs.sync_dir(self.data_dir)  # the temporary file is new if a damaged journal was set aside
            return
        announce_journal(self._fs, self.data_dir, False)
        self._fs.unlink(self._temporary)

    def close(self) -> None:
        """Close the file, and leave it in place."""
        if self._file is not None:
            self._file.close()
            self._file = None

    def _rename(self, source: str, target: str) -> None:
        self._fs.rename(source, target)
        self._fs.sync_dir(self.data_dir)


def _write_zeros(file: OverwritableFile, position: int, size: int) -> None:
    for done in range(0, size, _ZEROS_PER_WRITE):
        file.write_at(position + done, bytes(min(_ZEROS_PER_WRITE, size - done)))
