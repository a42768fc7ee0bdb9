"""Recovers a log when it is opened (S4).

The recovery point is the offset below which the log is known to be flushed. Sealed segments below it are trusted based
on their index footer. The last segment is scanned from the recovery point, and truncated at an invalid batch. Unless
that is a torn write (one that a crash interrupted), the loss is reported. Other inconsistencies raise `CorruptLog`.
Missing or invalid indexes are rebuilt, and interrupted truncations, resets and deletions are completed.
"""

from __future__ import annotations

from collections.abc import Callable, Container
from itertools import islice, pairwise

import msgspec

from flyq.host.clock import Clock
from flyq.host.filesystem import FileSystem
from flyq.model.errors import CorruptLog, CorruptState
from flyq.model.plugin_status import PluginStatus
from flyq.model.settings.topic_config import TopicConfig
from flyq.storage.compaction.swap import SWAP_SUFFIX, compacted_end, complete_swap
from flyq.storage.files.file_cache import FileCache
from flyq.storage.files.log_types import RecoveryPoint, RecoveryReport
from flyq.storage.log.flushed_end import FLUSHED_END_FILE, read_flushed_end
from flyq.storage.log.log_state import (
    NO_TRANSACTIONS,
    NOTHING_PENDING,
    RESET,
    SWAP,
    TRUNCATE,
    LogState,
    read_state,
    reset_epochs,
    write_state,
)
from flyq.storage.log.segments import drop_files, finish_reset, mark_deleted, segment_bases
from flyq.storage.log.transactions import LogTransactions, TransactionLoader, any_transactional, drop_transaction_files
from flyq.storage.producers.snapshot import (
    RESET_FILE,
    UnexpectedTransaction,
    drop_snapshots,
    finish_reset_snapshot,
    restore,
    snapshot_offsets,
)
from flyq.storage.producers.state import ProducerTable
from flyq.storage.segment.active_index import ActiveIndex
from flyq.storage.segment.epochs import NO_END, EpochEntry, LeaderEpochCache
from flyq.storage.segment.index_format import OFFSETS
from flyq.storage.segment.index_strategy import index_strategy_or_default
from flyq.storage.segment.restore import restore_from_file
from flyq.storage.segment.scan import BASE_OFFSET, EPOCH, Damage, scan
from flyq.storage.segment.sealed_index import read_footer
from flyq.storage.segment.segment import (
    DELETED_SUFFIX,
    INDEX_SUFFIXES,
    LOG_SUFFIX,
    Segment,
    corrupt,
    stem_of,
)
from flyq.storage.segment.torn_tail import intact_batch_follows, is_torn_write, save_tail


class Recovered(msgspec.Struct):
    """The state of a log after recovery."""

    state: LogState
    epochs: LeaderEpochCache
    segments: tuple[Segment, ...]
    report: RecoveryReport
    producers: ProducerTable
    transactions: LogTransactions
    plugin_status: PluginStatus
    transactions_from: int = NO_TRANSACTIONS
    """The offset from which the transaction state was rebuilt. `state.transactions_from` may hold an older value."""


class Recovery:
    """Recovers one log directory. `point` is the recovery point that the broker last checkpointed for this log.

    See `Log.open` for the keyword arguments.
    """

    def __init__(
        self,
        fs: FileSystem,
        directory: str,
        partition: int,
        config: TopicConfig,
        clock: Clock,
        cache: FileCache,
        point: RecoveryPoint,
        *,
        directory_synced: bool,
        power_failed: bool,
        on_loss: Callable[[], None] | None,
    ) -> None:
        self._fs = fs
        self._directory = directory
        self._clock = clock
        self._cache = cache
        self._checkpointed_point = point
        self._plugin_status = PluginStatus()
        self._index_strategy = index_strategy_or_default(config, partition, self._plugin_status)
        self._report = RecoveryReport()
        self._state_lost = False
        self._file_names: list[str] = []
        self._directory_synced = directory_synced
        self._power_failed = power_failed
        self._on_loss = on_loss

    def run(self) -> Recovered:
        """Recover the log. Raises `CorruptLog` (details: folder, offset, reason) or `OSError`."""
        # After a process crash, directory entries may be only in the page cache. Sync them before relying on them.
        if not self._directory_synced:
            self._fs.sync_dir(self._directory)
        self._file_names = self._fs.list_dir(self._directory)
        state = self._load_state()
        if state.pending == RESET:
            return self._finish_reset(state)
        if state.pending == SWAP:  # compaction was interrupted while it replaced segments with a compacted one
            complete_swap(self._fs, self._directory, state.swap_base, state.pending_offset)
            self._file_names = self._fs.list_dir(self._directory)
            self._report.removed.append(f"segments compacted into segment {state.swap_base}")
        bases = self._bases(state)
        recovery_offset = state.flushed_to(self._checkpointed_point)
        truncate_at = state.pending_offset if state.pending == TRUNCATE else NO_END
        if state.pending == TRUNCATE:
            bases = self._drop_above(bases, truncate_at)
            recovery_offset = min(recovery_offset, truncate_at)
        sealed = [self._load_sealed(base, next_base, recovery_offset) for base, next_base in pairwise(bases)]
        epochs = self._load_epochs(sealed, bases[-1])
        active = self._recover_active(bases[-1], recovery_offset, truncate_at, epochs, state)
        end = active.next_offset
        if end < state.log_start_offset:
            raise self._corrupt(end, f"log end offset {end} is below log start offset {state.log_start_offset}")
        if epochs.truncate_from_end(end):
            self._report.removed.append(f"leader epochs at or beyond {end}")
        self._remove_leftovers(bases)
        segments = (*sealed, active)
        for number, segment in enumerate(segments, 1):
            segment.recover_last_append_ms(self._clock.wall_ms(), self._now_ms(), islice(segments, number, None))
        start = self._transactions_from(state, segments)
        transactions = self._restore_transactions(segments, epochs, start, state)
        try:
            producers = self._restore_producers(segments, end, None if start == NO_TRANSACTIONS else transactions.open)
        except UnexpectedTransaction:
            # The first transaction began after the last snapshot, which would have saved `transactions_from`.
            start = active.base_offset
            transactions = self._restore_transactions(segments, epochs, start, state)
            producers = self._restore_producers(segments, end, transactions.open)
        state = self._recovered_state(state, active, start)
        self._report.recovery_offset = recovery_offset
        return Recovered(state, epochs, segments, self._report, producers, transactions, self._plugin_status, start)

    # -- State and segment files ------------------------------------------------------------------------------

    def _load_state(self) -> LogState:
        try:
            return read_state(self._fs, self._directory)
        except (FileNotFoundError, CorruptState) as error:
            self._state_lost = True
            bases = segment_bases(self._file_names)
            if not bases:
                raise self._corrupt(0, f"no segments and no valid state file: {error}") from None
            self._report.rebuilt.append(f"state file: {error}")
            point = self._checkpointed_point
            compacted = compacted_end(self._fs, self._directory, bases[:-1])
            return LogState(
                log_start_offset=bases[0],
                recovery_offset=max(point.offset, bases[0]),
                high_watermark=max(point.high_watermark, compacted),
                high_watermark_epoch=point.high_watermark_epoch,
                generation=point.generation,
                active_base=bases[-1],
                tombstone_horizon=compacted,
            )

    def _bases(self, state: LogState) -> list[int]:
        """Return the base offsets of the log's segments.

        Segments entirely below the log start offset are marked as deleted and left out.
        """
        bases = segment_bases(self._file_names)
        start = state.log_start_offset
        if (not bases or bases[-1] < state.active_base) and state.pending == NOTHING_PENDING:
            raise self._corrupt(state.active_base, f"the segment that starts at {state.active_base} is missing")
        if not bases or bases[0] > start:
            raise self._corrupt(start, f"the segment containing log start offset {start} is missing")
        first = max(i for i, base in enumerate(bases) if base <= start)
        for base in bases[:first]:
            mark_deleted(self._fs, stem_of(self._directory, base))
            self._report.removed.append(f"segment {base}, below the log start offset")
        if first:
            self._fs.sync_dir(self._directory)
        return bases[first:]

    def _drop_above(self, bases: list[int], offset: int) -> list[int]:
        """Complete an interrupted truncation by removing the segments above `offset`."""
        kept = [base for base in bases if base <= offset]
        if not kept:
            raise self._corrupt(offset, f"the segment containing offset {offset} is missing")
        dropped = [stem_of(self._directory, base) for base in bases[len(kept) :]]
        drop_files(self._fs, self._directory, dropped, [stem_of(self._directory, kept[-1])])
        self._report.removed.append(f"records from offset {offset}, to complete an interrupted truncation")
        return kept

    def _finish_reset(self, state: LogState) -> Recovered:
        finish_reset(self._fs, self._directory)
        segment = Segment.new_active(self._fs, self._cache, self._directory, state.pending_offset, self._index_strategy)
        segment.create_file()
        segment.close_append()
        producers = finish_reset_snapshot(self._fs, self._directory, state.pending_offset, self._now_ms())
        self._fs.sync_dir(self._directory)
        epochs = LeaderEpochCache(self._fs, self._directory)
        epochs.replace(reset_epochs(state))
        state = msgspec.structs.replace(state, pending=NOTHING_PENDING)
        write_state(self._fs, self._directory, state)
        self._report.recovery_offset = state.recovery_offset
        self._report.removed.append(f"all records, to complete an interrupted reset to offset {state.pending_offset}")
        transactions = LogTransactions(state.pending_offset)
        return Recovered(state, epochs, (segment,), self._report, producers, transactions, self._plugin_status)

    # -- Segments ---------------------------------------------------------------------------------------------

    def _load_sealed(self, base: int, next_base: int, recovery_offset: int) -> Segment:
        """Load a sealed segment, without a scan if it is below the recovery point and matches its index footer."""
        stem = stem_of(self._directory, base)
        size = self._fs.file_size(stem + LOG_SUFFIX)
        footer = read_footer(self._fs, stem, OFFSETS)
        footer_matches = footer is not None and (footer.base_offset, footer.next_offset, footer.log_size) == (
            base,
            next_base,
            size,
        )
        if footer is not None and footer_matches and next_base <= recovery_offset:
            return Segment.from_footer(self._fs, self._cache, self._directory, footer, self._index_strategy)
        segment = Segment.new_active(self._fs, self._cache, self._directory, base, self._index_strategy)
        segment.next_offset, segment.size = next_base, size
        segment.mark_synced()
        segment.mark_sealed(segment.index)
        segment.rebuild_index()
        self._report.scanned_bytes += size
        self._report.rebuilt.append(f"index of segment {base}")
        return segment

    def _recover_active(
        self, base: int, recovery_offset: int, truncate_at: int, epochs: LeaderEpochCache, state: LogState
    ) -> Segment:
        """Scan the last segment from the recovery point, and truncate a torn tail."""
        segment = Segment.new_active(self._fs, self._cache, self._directory, base, self._index_strategy)
        assert isinstance(segment.index, ActiveIndex) and segment.journal is not None
        size = self._fs.file_size(segment.path)
        journal = segment.journal.read()  # the index entries that were saved in the segment's index files
        if not segment.index.load(*journal, below=recovery_offset - base - 1):
            self._report.rebuilt.append(f"index of segment {base}")
        used_index = segment.index.entries > 0
        damage = self._scan_active(segment, size, truncate_at, epochs)
        if damage is not None and damage.offset < recovery_offset and used_index:
            # The index may be wrong, so scan again without it.
            segment.index = ActiveIndex(*self._index_strategy)
            damage = self._scan_active(segment, size, truncate_at, epochs)
        if segment.next_offset < recovery_offset:
            reason = str(damage) if damage else f"the segment ends at offset {segment.next_offset}"
            raise corrupt(segment, segment.next_offset, f"{reason}, below the recovery point {recovery_offset}")
        self._check_for_loss(segment, size, damage, state)
        if segment.size < size:
            self._report.truncated_bytes = size - segment.size
            self._report.truncation_reason = str(damage) if damage else "a truncation was interrupted"
            if damage is not None and intact_batch_follows(segment.file(), damage, size):
                self._report.saved_tail_path = save_tail(self._fs, self._directory, segment, size)
            segment.truncate_and_open(segment.size).sync()
        elif segment.next_offset > recovery_offset or state.pending:
            segment.sync(always=True)  # after a process crash, appends or a truncation may be only in the page cache
        segment.close_append()
        segment.mark_synced()
        assert isinstance(segment.index, ActiveIndex)
        if not segment.journal.matches(segment.index, *journal):
            segment.journal.reset()
            drop_files(self._fs, self._directory, [], [segment.stem])
        if segment.size:
            saved_since_ms = state.active_since_ms if state.active_base == base else 0
            segment.first_append_ms = saved_since_ms or self._clock.wall_ms()
        return segment

    def _check_for_loss(self, segment: Segment, size: int, damage: Damage | None, state: LogState) -> None:
        """Report a loss if the intact part of the last segment may lack acknowledged records (B3).

        This must precede the truncation, which destroys the evidence.
        """
        end, has_file = segment.next_offset, FLUSHED_END_FILE in self._file_names
        flushed = read_flushed_end(self._fs, self._directory, state.generation) if has_file else None
        if flushed is not None and end < flushed:
            self._report.loss = f"the log is intact up to offset {end}, but was flushed up to offset {flushed}"
        elif damage is not None and not is_torn_write(segment.file(), damage, size, power_failed=self._power_failed):
            self._report.loss = f"the log is corrupt {damage}"
        if self._report.loss and self._on_loss is not None:
            self._on_loss()
        if has_file and (flushed is None or end < flushed):
            self._fs.unlink(f"{self._directory}/{FLUSHED_END_FILE}")
            self._fs.sync_dir(self._directory)

    def _scan_active(self, segment: Segment, size: int, truncate_at: int, epochs: LeaderEpochCache) -> Damage | None:
        from_position = segment.index.locate(NO_END).position
        damage = restore_from_file(segment, segment.file(), size, verify=True, below=truncate_at, epochs=epochs)
        self._report.scanned_bytes += segment.size - from_position
        return damage

    # -- Leader epochs ----------------------------------------------------------------------------------------

    def _load_epochs(self, sealed: list[Segment], last_base: int) -> LeaderEpochCache:
        """Load the leader epoch file, or rebuild it from the batches if it is missing or corrupt."""
        stem = stem_of(self._directory, last_base)
        try:
            epochs = LeaderEpochCache.load(self._fs, self._directory)
            reason = "the file is missing"
        except CorruptState as error:
            epochs, reason = LeaderEpochCache(self._fs, self._directory), error.message
        if epochs.entries or not (sealed or self._fs.file_size(stem + LOG_SUFFIX)):
            return epochs
        found: list[EpochEntry] = []
        for segment in sealed:
            self._collect_epochs(segment.path, segment.base_offset, found, may_be_torn=False)
        self._collect_epochs(stem + LOG_SUFFIX, last_base, found, may_be_torn=True)
        if found:
            epochs.replace(tuple(found))
            self._report.rebuilt.append(f"leader epoch file: {reason}")
        return epochs

    def _collect_epochs(self, path: str, base: int, found: list[EpochEntry], *, may_be_torn: bool) -> None:
        file = self._fs.open_read(path)
        try:
            for _, fields, _ in scan(file, 0, file.size(), base):
                if found and fields[EPOCH] < found[-1].epoch:
                    raise Damage(0, fields[BASE_OFFSET], f"leader epoch {fields[EPOCH]} follows {found[-1].epoch}")
                if not found or fields[EPOCH] > found[-1].epoch:
                    found.append(EpochEntry(fields[EPOCH], fields[BASE_OFFSET]))
        except Damage as damage:
            if not may_be_torn:
                raise self._corrupt(damage.offset, f"{path}: {damage}") from None
        finally:
            file.close()

    # -- Transactions -----------------------------------------------------------------------------------------

    def _transactions_from(self, state: LogState, segments: tuple[Segment, ...]) -> int:
        """Return the offset from which the transaction state must be rebuilt (T8), or `NO_TRANSACTIONS`."""
        if not self._state_lost:
            return min(state.transactions_from, segments[-1].next_offset)
        # Without the state file, it is unknown which `.txn` files compaction has made obsolete, so remove them all.
        had_files = self._drop_transaction_files(keep=())
        return segments[0].base_offset if had_files or any_transactional(segments) else NO_TRANSACTIONS

    def _drop_transaction_files(self, keep: Container[int]) -> bool:
        if dropped := drop_transaction_files(self._fs, self._directory, self._file_names, keep.__contains__):
            self._fs.sync_dir(self._directory)
        return dropped

    def _restore_transactions(
        self, segments: tuple[Segment, ...], epochs: LeaderEpochCache, start: int, state: LogState
    ) -> LogTransactions:
        loader = TransactionLoader(self._fs, epochs, start, state.log_start_offset)
        transactions = loader.load(segments, segments[-1].next_offset, repair=True)
        self._drop_transaction_files(keep=loader.valid_files)
        self._report.rebuilt += loader.rebuilt
        return transactions

    # -- Producers --------------------------------------------------------------------------------------------

    def _restore_producers(
        self, segments: tuple[Segment, ...], end: int, in_transaction: Container[int] | None
    ) -> ProducerTable:
        """Restore the producer state (P2).

        Snapshots beyond `end`, the log end offset, are removed durably. Otherwise they would appear valid once new
        records reach their offsets.
        """
        first, found = segments[0].base_offset, snapshot_offsets(self._file_names)
        if found and (found[0] < first or found[-1] > end):
            drop_snapshots(self._fs, self._directory, above=end)
            drop_snapshots(self._fs, self._directory, below=first)
            self._fs.sync_dir(self._directory)
        return restore(self._fs, self._directory, segments, end, self._now_ms(), self._report.rebuilt, in_transaction)

    def _now_ms(self) -> int:
        return int(self._clock.monotonic() * 1000)

    # -- Final steps ------------------------------------------------------------------------------------------

    def _remove_leftovers(self, bases: list[int]) -> None:
        """Unlink the leftovers of interrupted operations: temporary files, deleted segments and orphaned indexes."""
        stems = {stem_of("", base)[1:] for base in bases}
        for name in self._fs.list_dir(self._directory):
            orphan = name.endswith(INDEX_SUFFIXES) and name.partition(".")[0] not in stems
            if name.endswith((".tmp", DELETED_SUFFIX, SWAP_SUFFIX)) or orphan or name == RESET_FILE:
                self._fs.unlink(f"{self._directory}/{name}")
                self._report.removed.append(name)

    def _recovered_state(self, state: LogState, active: Segment, transactions_from: int) -> LogState:
        """Return the recovered state.

        Also save it if the state file was lost, had a pending operation, or had an offset above the log end.
        """
        end, watermark, epoch = active.next_offset, state.high_watermark, state.high_watermark_epoch
        if (
            self._checkpointed_point.generation == state.generation
            and self._checkpointed_point.high_watermark > watermark
        ):
            watermark, epoch = self._checkpointed_point.high_watermark, self._checkpointed_point.high_watermark_epoch
        recovered = msgspec.structs.replace(
            state,
            recovery_offset=end,
            high_watermark=min(max(watermark, state.log_start_offset), end),
            high_watermark_epoch=epoch,
            active_base=active.base_offset,
            active_since_ms=active.first_append_ms,
            pending=NOTHING_PENDING,
            pending_offset=0,
            swap_base=0,
            transactions_from=transactions_from,
        )
        # Overwrite a saved high watermark above the log end offset, or it would later cover new, uncommitted records.
        # Likewise, a saved `transactions_from` above the log end offset would make recovery skip new transactions.
        if state.pending or self._state_lost or max(state.high_watermark, state.transactions_from) > end:
            write_state(self._fs, self._directory, recovered)
            return recovered
        return msgspec.structs.replace(
            state, high_watermark=recovered.high_watermark, high_watermark_epoch=recovered.high_watermark_epoch
        )

    def _corrupt(self, offset: int, reason: str) -> CorruptLog:
        return CorruptLog(
            f"the log in {self._directory} is damaged: {reason}",
            {"folder": self._directory, "offset": offset, "reason": reason},
        )
