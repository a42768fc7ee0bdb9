"""The leader epoch cache: strictly increasing (epoch, start offset) pairs (S1).

The checksummed file is durable before an epoch's first append, so every stored batch can be validated against it (S5).
Other threads read immutable snapshots.

Release builds compile this module with mypyc; see CONTRIBUTING.md for the rules.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable
from itertools import pairwise
from typing import Any, Final, NamedTuple

from flyq.host.filesystem import FileSystem
from flyq.model.errors import CorruptState, FencedLeaderEpoch
from flyq.storage.files.checked_file import read_checked, write_checked
from flyq.storage.segment.scan import BASE_OFFSET, EPOCH, Fields

EPOCH_FILE: Final = "leader-epochs"
_KIND: Final = b"FQLE"
NO_END: Final = 2**63 - 1
"""An offset above all real ones, such as the end offset of the latest epoch."""
UNKNOWN_EPOCH: Final = -1
"""Epoch of offsets below the first entry."""
NEEDS_REWRITE: Final = -2
"""Returned by `latest` in place of an epoch after a failed write, when the file may differ from memory."""


class EpochEntry(NamedTuple):
    """The offsets from `start` to the next entry's start were written in leader epoch `epoch`."""

    epoch: int
    start: int


class LeaderEpochCache:
    """The leader epochs of one log, in memory and on disk.

    Methods that write raise `OSError`, and then leave the entries unchanged unless stated otherwise.
    """

    def __init__(self, fs: FileSystem, directory: str, entries: tuple[EpochEntry, ...] = ()) -> None:
        self._fs = fs
        self._path = f"{directory}/{EPOCH_FILE}"
        self._state = _freeze(entries)
        self.needs_rewrite = False
        """Set after a failed write, when the file may differ from memory. The next append must rewrite it first."""

    @classmethod
    def load(cls, fs: FileSystem, directory: str) -> LeaderEpochCache:
        """Read the file; a missing one is an empty cache. Raises `CorruptState`."""
        path = f"{directory}/{EPOCH_FILE}"
        try:
            content = read_checked(fs, path, _KIND)
        except FileNotFoundError:
            return cls(fs, directory)
        try:
            pairs: list[tuple[Any, Any]] = [(epoch, start) for epoch, start in content]
        except (TypeError, ValueError):
            raise CorruptState(f"{path} does not contain (epoch, offset) pairs") from None
        if any(type(epoch) is not int or type(start) is not int for epoch, start in pairs):
            raise CorruptState(f"{path} does not contain (epoch, offset) pairs")
        entries = tuple(EpochEntry(epoch, start) for epoch, start in pairs)
        if any(a.epoch >= b.epoch or a.start >= b.start for a, b in pairwise(entries)):
            raise CorruptState(f"the entries of {path} are out of order")
        return cls(fs, directory, entries)

    @property
    def entries(self) -> tuple[EpochEntry, ...]:
        """All entries, oldest first."""
        return self._state[2]

    @property
    def latest(self) -> int:
        """The newest epoch, -1 if there is none, or -2 while `needs_rewrite` is set."""
        entries = self._state[2]
        if self.needs_rewrite:
            return NEEDS_REWRITE
        return entries[-1].epoch if entries else UNKNOWN_EPOCH

    def span(self, offset: int) -> tuple[int, int]:
        """Return the epoch of `offset`, or -1 if unknown, and the exclusive end offset of that epoch."""
        starts, epochs, _ = self._state
        i = bisect_right(starts, offset)
        end = starts[i] if i < len(starts) else NO_END
        return (epochs[i - 1] if i else UNKNOWN_EPOCH), end

    def epoch_at(self, offset: int) -> int:
        """Epoch of `offset`, -1 when it is below the first entry."""
        starts, epochs, _ = self._state
        if starts and offset >= starts[-1]:  # every append asks for the latest epoch
            return epochs[-1]
        i = bisect_right(starts, offset)
        return epochs[i - 1] if i else UNKNOWN_EPOCH

    def epoch_start_at(self, offset: int) -> int:
        """Return the start offset of the epoch that contains `offset` (F3), or 0 below the first entry."""
        starts = self._state[0]
        i = bisect_right(starts, offset)
        return starts[i - 1] if i else 0

    def end_of(self, epoch: int, log_end: int) -> tuple[int, int]:
        """Return the largest known epoch at or below `epoch`, and its exclusive end offset.

        If there is none, return -1 and the start of the first entry, or `log_end` if the cache is empty.
        """
        entries = self._state[2]
        i = bisect_right(self._state[1], epoch)
        if not i:
            return UNKNOWN_EPOCH, entries[0].start if entries else log_end
        return entries[i - 1].epoch, entries[i].start if i < len(entries) else log_end

    def begin(self, epoch: int, start: int) -> None:
        """Durably record that `epoch` starts at `start`, replacing any entries at or beyond that offset.

        Raises `FencedLeaderEpoch` for an epoch older than the latest (I10).
        """
        entries = self._state[2]
        latest = entries[-1].epoch if entries else UNKNOWN_EPOCH
        if epoch < latest:
            raise FencedLeaderEpoch(f"leader epoch {epoch} is older than {latest}", {"epoch": latest})
        if epoch == latest and not self.needs_rewrite:
            return
        if epoch != latest:
            entries = (*(entry for entry in entries if entry.start < start), EpochEntry(epoch, start))
        self.needs_rewrite = True
        self._write(entries)
        self.needs_rewrite = False

    def truncate_from_end(self, log_end: int) -> bool:
        """Drop entries at or beyond `log_end` (S4, F5); True if there were any."""
        return self._keep(tuple(entry for entry in self.entries if entry.start < log_end))

    def forget_beyond(self, log_end: int) -> None:
        """Durably drop the epochs that start at or beyond `log_end`. Also rewrite the file if `needs_rewrite`.

        If the write fails, the entries are still dropped in memory, and `needs_rewrite` is set.
        """
        entries = tuple(entry for entry in self.entries if entry.start < log_end)
        if self.needs_rewrite or len(entries) < len(self.entries):
            self.replace(entries)

    def truncate_from_start(self, log_start: int) -> bool:
        """Drop the entries before the one that covers `log_start - 1` (L10), and return whether there were any."""
        entries = self.entries
        i = bisect_right(self._state[0], log_start - 1)
        return self._keep(entries[max(i - 1, 0) :])

    def replace(self, entries: tuple[EpochEntry, ...]) -> None:
        """Durably replace all entries. A failed write still changes them in memory, and sets `needs_rewrite`."""
        self.needs_rewrite, self._state = True, _freeze(entries)
        self._write(entries)
        self.needs_rewrite = False

    def _keep(self, entries: tuple[EpochEntry, ...]) -> bool:
        if len(entries) == len(self.entries):
            return False
        self._write(entries)
        return True

    def _write(self, entries: tuple[EpochEntry, ...]) -> None:
        write_checked(self._fs, self._path, _KIND, [[entry.epoch, entry.start] for entry in entries])
        self._state = _freeze(entries)


# The start offsets, the epochs and the entries, in one tuple so that other threads see them change together.
_State = tuple[tuple[int, ...], tuple[int, ...], tuple[EpochEntry, ...]]


def _freeze(entries: tuple[EpochEntry, ...]) -> _State:
    return tuple(entry.start for entry in entries), tuple(entry.epoch for entry in entries), entries


def epoch_check(epochs: LeaderEpochCache) -> Callable[[Fields], str]:
    """Return a function that checks a batch's leader epoch against `epochs` (S1) and returns an error message or "".

    The function must be called for the batches in offset order.
    """
    expected, end = UNKNOWN_EPOCH, -1

    def check(fields: Fields) -> str:
        nonlocal expected, end
        if fields[BASE_OFFSET] >= end:
            expected, end = epochs.span(fields[BASE_OFFSET])
        if expected in (fields[EPOCH], UNKNOWN_EPOCH):
            return ""
        return f"the batch has leader epoch {fields[EPOCH]}, but the epoch file has {expected}"

    return check
