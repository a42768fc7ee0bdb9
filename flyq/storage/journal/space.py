"""Decides where each group of the append journal goes, and when a half of the file may be reused (S10). No I/O."""

from __future__ import annotations

from collections.abc import Sequence

from flyq.model.limits import MIB
from flyq.storage.files.log_types import JournalEntry
from flyq.storage.journal.format import BLOCK, encode_group

_MAX_GROUP_BYTES = MIB
"""Bounds the time for which encoding a group occupies the event loop."""


class JournalSpace:
    """The space of a file of `size` bytes. Each group must be durable before `next_group` or `switch` is called."""

    def __init__(self, nonce: bytes, size: int) -> None:
        self._nonce = nonce
        self._half_bytes = (size // BLOCK - 2) // 2 * BLOCK
        self.max_group_bytes = min(_MAX_GROUP_BYTES, self._half_bytes // 4 // BLOCK * BLOCK)
        self.ends_with_entries = False
        self._half = self._used = 0
        self._written = [0, 0]
        """The bytes of each half that its last completed pass used."""
        self._next_number = self._first_in_half = 0
        self._needed_from = self._stored_needed_from = 0

    @property
    def has_room(self) -> bool:
        """Whether the current half can take the largest group, and then an empty one that stores a release."""
        return self._used + self.max_group_bytes + BLOCK <= self._half_bytes

    @property
    def has_unstored_release(self) -> bool:
        """Whether no group has been written since `release`."""
        return self._stored_needed_from < self._needed_from

    @property
    def may_switch(self) -> bool:
        """Whether the file itself says that the other half is not needed."""
        return self._stored_needed_from == self._first_in_half

    def switch(self) -> tuple[int, int]:
        """Continue at the start of the other half.

        Returns the position and length of the released groups that this pass has not overwritten. The caller must erase
        them, because they may hold deleted records (S14).
        """
        stale = self._position, max(0, self._written[self._half] - self._used)
        self._written[self._half] = self._used
        self._half, self._used, self._first_in_half = 1 - self._half, 0, self._next_number
        return stale

    @property
    def _position(self) -> int:
        return BLOCK + self._half * self._half_bytes + self._used

    def release(self) -> None:
        """Record that every log with an entry in the other half has been synced."""
        self._needed_from = self._first_in_half

    def next_group(self, entries: Sequence[JournalEntry]) -> tuple[int, bytes]:
        """Return the position and bytes of the next group."""
        data = encode_group(self._nonce, self._next_number, self._needed_from, entries)
        position = self._position
        self._used += len(data)
        self._next_number += 1
        self.ends_with_entries = bool(entries)
        self._stored_needed_from = self._needed_from
        return position, data
