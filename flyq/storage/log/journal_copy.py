"""A copy of a log's latest appends, which the append journal can flush instead of the log's own file (S9).

Release builds compile this module with mypyc; see CONTRIBUTING.md for the rules.
"""

from __future__ import annotations

from flyq.host.filesystem import Buffer
from flyq.model.limits import KIB
from flyq.storage.files.identity import PartitionIdentity
from flyq.storage.files.log_types import JournalEntry

MAX_JOURNAL_ENTRY_BYTES = 64 * KIB
"""A log with more to flush syncs its own file, so that bulk data is not written twice (S9)."""


class JournalCopy:
    """Does no I/O. Only the log's owner uses it, except that `Log.sync` sets `synced_failed_writes`."""

    def __init__(self, identity: PartitionIdentity) -> None:
        self._identity = identity
        self._entry: JournalEntry | None = None
        """The appends from `_entry_offset` to the log end."""
        self._entry_offset = 0
        self.failed_writes = self.synced_failed_writes = 0
        """A failed append changes the file in a way that no entry describes, so the file itself needs a sync."""

    def add(self, data: Buffer, generation: int, segment: int, position: int, offset: int, flush_policy: str) -> None:
        """Copy an append at `offset`. One that does not continue the entry starts a new one."""
        entry = self._entry
        if entry is None or not entry.ends_at(generation, segment, position):
            entry = self._entry = JournalEntry(
                self._identity.partition_id, generation, segment, position, bytearray(), self._identity.created_ms
            )
            self._entry_offset = offset
        if len(entry.data) + len(data) <= MAX_JOURNAL_ENTRY_BYTES and flush_policy == "group":
            entry.data.extend(data)
        else:
            self._entry = None

    def covers(self, flushed: int, generation: int) -> bool:
        """Return whether the entry has every change to the file after the offset `flushed`."""
        return (
            self._entry is not None
            and self._entry_offset <= flushed
            and self._entry.generation == generation
            and self.failed_writes == self.synced_failed_writes
        )

    def take(self) -> JournalEntry | None:
        entry, self._entry = self._entry, None
        return entry
