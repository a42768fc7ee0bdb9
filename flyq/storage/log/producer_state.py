"""Owns the state that is derived from a log's batches: its producers (P2) and its transactions (T8).

The two are saved and restored together, because a producer with an open transaction neither expires nor is evicted.

Release builds compile this module with mypyc; see CONTRIBUTING.md for the rules.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from flyq.host.filesystem import FileSystem
from flyq.records.header import CONTROL, TRANSACTIONAL, BatchHeader
from flyq.records.isolation.transactions import OpenTransaction
from flyq.storage.log.log_state import NO_TRANSACTIONS, LogState
from flyq.storage.log.recovery import Recovered
from flyq.storage.log.segments import LogSegments
from flyq.storage.log.transactions import LogTransactions, TransactionLoader, drop_transaction_files
from flyq.storage.producers.snapshot import ProducerRows, drop_snapshots, restore, snapshot_path, write_snapshot
from flyq.storage.producers.state import ProducerTable
from flyq.storage.segment.segment import Segment

SNAPSHOT_BATCHES = 2_000
"""A snapshot is due after this many batches, and one more for each producer. Replaying fewer is as quick as saving."""
SNAPSHOT_BATCHES_WITHOUT_FLUSHES = 100_000
"""The same under flush.policy=os, where a snapshot causes an fsync that would not otherwise happen."""


class Snapshot(NamedTuple):
    """A copy of the state as of `offset`."""

    offset: int
    producers: ProducerRows
    open: Mapping[int, OpenTransaction]


class ProducerStateManager:
    """Follows the threading rules of `Log`. Methods that use files need the log's lock, and raise `OSError`."""

    def __init__(self, fs: FileSystem, directory: str, segments: LogSegments, recovered: Recovered) -> None:
        self._fs = fs
        self._directory = directory
        self._segments = segments
        self._epochs = recovered.epochs
        self._snapshots_dropped_below = -1
        self.has_transactions = recovered.transactions_from != NO_TRANSACTIONS
        self.replace(recovered.producers, recovered.transactions, recovered.transactions_from)

    def replace(self, table: ProducerTable, transactions: LogTransactions, transactions_from: int) -> None:
        """Continue from the state after a recovery, truncation or reset."""
        table.in_transaction = transactions.open
        self.table, self.transactions, self.transactions_from = table, transactions, transactions_from
        self.waiting_snapshot: Snapshot | None = None
        self.unsaved_batches = table.replayed_batches
        """The number of batches after the newest snapshot, whether that is saved or still waits."""

    def appended(self, header: BatchHeader, offset: int, now_ms: int) -> None:
        """Apply a batch that has a producer id, and was appended at `offset`."""
        if header.attributes & TRANSACTIONAL:
            if self.transactions_from == NO_TRANSACTIONS:
                self.transactions_from, self.has_transactions = self._segments.active.base_offset, True
            self.transactions.apply(header._replace(base_offset=offset, leader_epoch=self._epochs.epoch_at(offset)))
            if header.attributes & CONTROL:  # a marker has no sequence number
                return
        self.table.appended(
            header.producer_id, header.producer_epoch, header.base_sequence, header.last_offset_delta, offset, now_ms
        )

    def forget_transactions_below(self, offset: int) -> None:
        """Record that no batch below `offset` is transactional any longer (T9)."""
        self.transactions_from = offset
        self.transactions.forget_below(offset)

    # -- The state at an earlier offset ---------------------------------------------------------------------------

    def rows_before(self, segments: Sequence[Segment], offset: int, now_ms: int) -> ProducerRows:
        """Return the unexpired producers' state before the batch at `offset`. Needs no lock. Raises `CorruptLog`."""
        earlier = restore(self._fs, self._directory, segments, offset, now_ms, [], self.transactions.open)
        return self.table.rows_as_of(earlier, now_ms)

    def load(
        self, segments: Sequence[Segment], start: int, end: int, now_ms: int
    ) -> tuple[ProducerTable, LogTransactions, set[int]]:
        """Return the state of a log from `start` to `end`, and its valid transaction files. Raises `CorruptLog`."""
        loader = TransactionLoader(self._fs, self._epochs, min(self.transactions_from, end), start)
        transactions = loader.load(segments, end)
        # A reader may still hold an aborted batch that an unfinished compaction pass has removed from the segments.
        transactions.forget_below(min(self.transactions.known_from, end))
        table = restore(self._fs, self._directory, segments, end, now_ms, [], transactions.open)
        return table, transactions, loader.valid_files

    # -- Snapshots ------------------------------------------------------------------------------------------------

    def snapshot(self, end: int, now_ms: int) -> Snapshot:
        return Snapshot(end, self.table.rows(now_ms), dict(self.transactions.open))

    def snapshot_if_due(self, end: int, now_ms: int, flush_policy: str) -> Snapshot | None:
        """Return the snapshot that waits to be saved, first taking one if it is due."""
        due = SNAPSHOT_BATCHES_WITHOUT_FLUSHES if flush_policy == "os" else SNAPSHOT_BATCHES
        if self.waiting_snapshot is None and self.unsaved_batches >= due + len(self.table):
            self.waiting_snapshot, self.unsaved_batches = self.snapshot(end, now_ms), 0
        return self.waiting_snapshot

    def save(self, snapshot: Snapshot, saved_state: LogState, overwrite: bool) -> None:
        """Save a snapshot of flushed batches, which replaces the waiting one. See `Log._save_snapshot`."""
        if saved_state.transactions_from != NO_TRANSACTIONS:
            self.transactions.save(self._fs, self._segments.active, self._epochs, snapshot.offset, snapshot.open)
        path = snapshot_path(self._directory, snapshot.offset)
        if overwrite or not self._fs.exists(path):
            write_snapshot(self._fs, path, snapshot.offset, snapshot.producers)
        self.waiting_snapshot = None

    def drop_unused_snapshots(self) -> None:
        """Delete the snapshots before the first segment."""
        first = self._segments.all[0].base_offset
        if first != self._snapshots_dropped_below:  # avoid listing the directory at every roll
            drop_snapshots(self._fs, self._directory, below=first)
            self._snapshots_dropped_below = first

    def drop_transaction_files(self, keep: Callable[[int], bool]) -> None:
        if self.has_transactions:
            drop_transaction_files(self._fs, self._directory, self._fs.list_dir(self._directory), keep)
