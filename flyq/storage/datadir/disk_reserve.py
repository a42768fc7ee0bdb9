"""Reserves disk space for metadata commands, retention, deletion and restart (S7).

Records are refused (L2) while as much as the reserve is still free. In case another program takes that space too, a
ballast file of the same size is kept, and deleted when one of these operations finds no room. Once space is available,
the ballast is recreated and appends resume.
"""

from __future__ import annotations

import logging
import threading

from flyq.host.filesystem import DiskUsage, FileSystem
from flyq.model.limits import MIB, RAFT_DISK_MARGIN

_log = logging.getLogger("flyq.storage")

BALLAST_FILE = "ballast"
_LEAST = 2 * MIB
_SHARE = 50
"""The ballast takes at most a fiftieth of the disk, but never less than it needs to be of use."""
LOW_SHARE = 0.15
"""Below this fraction of free space, deleted records are removed without delay."""


class DiskReserve:
    """`full` may be read by anyone and set by whoever met ENOSPC; the methods block and may be called from any
    worker."""

    def __init__(self, fs: FileSystem, data_dir: str, reserve: int) -> None:
        self.full = self.low = False
        self.borrowers = 0
        """Running jobs that use the ballast's space, which `look` must leave free. Changed only on the event loop."""
        self._credit = 0
        """Bytes that may be appended before the free space is read again."""
        self._fs = fs
        self._data_dir = data_dir
        self._path = f"{data_dir}/{BALLAST_FILE}"
        self._reserve = reserve
        self._lock = threading.Lock()

    def message(self) -> str:
        """For those whose append is refused."""
        return (
            f"the disk of {self._data_dir} is full: writes are rejected until space is available; delete topics or "
            "records, lower retention, or free space"
        )

    def admit(self, size: int) -> bool:
        """Return whether `size` bytes of records may be appended. Runs on the event loop, and rarely asks the disk."""
        self._credit -= size
        if self._credit < 0 and self._reserve and not self.full:
            try:
                usage = self._fs.disk_usage(self._data_dir)
            except OSError:
                return True  # the append reports the error
            reserve = self._size(usage)
            spare = usage.free - size - reserve
            self._credit = max(0, min(spare, reserve) // 2)
            if spare < 0:
                if usage.free < _resume_at(reserve):  # otherwise only this request is too large
                    self._set_full(True)
                return False
        return not self.full

    def look(self) -> DiskUsage:
        """The disk as it is now. Makes the ballast when there is space for it; without one the disk counts as full,
        with one it is full until twice the reserve is free. Raises `OSError` when the disk cannot be asked."""
        with self._lock:
            usage = self._fs.disk_usage(self._data_dir)
            size, there = self._size(usage), self._held()
            held = there >= size  # less: none yet, or a crash came while it was made
            if not held and not self.borrowers and usage.free >= size - there + MIB:
                held = self._make(size)
                usage = self._fs.disk_usage(self._data_dir)
            self.low = usage.free < LOW_SHARE * usage.total
            if not held or usage.free < max(size, RAFT_DISK_MARGIN):
                self._set_full(True)
            elif self.full and usage.free >= _resume_at(size):
                self._set_full(False)
            return usage

    def _set_full(self, full: bool) -> None:
        if full is not self.full:
            self.full = full
            _log.warning(
                "the disk of %s %s", self._data_dir, "is full: appends are paused" if full else "has free space again"
            )

    def make_room(self) -> bool:
        """Give the ballast free, because something that frees space has none; False if there was none."""
        with self._lock:
            self._set_full(True)
            if not self._fs.exists(self._path):
                return False
            self._fs.unlink(self._path)
            _log.warning(
                "the disk of %s is full: released the reserve file %s for metadata writes and deletions",
                self._data_dir,
                self._path,
            )
            return True

    def _size(self, usage: DiskUsage) -> int:
        return min(self._reserve, max(_LEAST, usage.total // _SHARE)) if self._reserve else 0

    def _held(self) -> int:
        """Bytes of the ballast that there is."""
        return self._fs.file_size(self._path) if self._fs.exists(self._path) else 0

    def _make(self, size: int) -> bool:
        try:
            self._fs.reserve(self._path, size)
        except OSError as error:
            self._fs.unlink(self._path)
            _log.warning("could not create the disk reserve of %d bytes: %s", size, error)
            return False
        return True


def _resume_at(reserve: int) -> int:
    """Return the free space at which a full disk takes records again."""
    return 2 * max(reserve, RAFT_DISK_MARGIN)
