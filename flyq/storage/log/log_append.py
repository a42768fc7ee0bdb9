"""Appending, rolling and flushing."""

from __future__ import annotations

from collections.abc import Sequence

from flyq.model.errors import FencedLeaderEpoch, InvalidBatch, NotReady, StorageFull
from flyq.model.topic_config import FOREVER
from flyq.records.header import BatchHeader, stamp
from flyq.storage.files.failures import is_full
from flyq.storage.files.log_types import AppendResult
from flyq.storage.log.log_cut import CUTS, LogCut
from flyq.storage.producers.sequence_check import judge, limit_problem
from flyq.storage.producers.snapshot import drop_snapshots, snapshot_path, write_snapshot
from flyq.storage.segment.index_format import MAX_RELATIVE
from flyq.storage.segment.retention import roll_for_retention
from flyq.storage.segment.segment import ShortWrite

_FLUSH_INDEX_AT = 512
"""Index entries are appended to their file in pieces of at least a page."""
_MOST_OFFSETS = MAX_RELATIVE // 2
"""A segment is rolled before its relative offsets could leave 32 bits."""


class LogAppend(LogCut):
    """See `log.Log`."""

    def ready_to_append(self, size: int, now_ms: int) -> bool:
        """Can `append` of `size` bytes run at once? False: the active file is closed, a roll is due, or a cut is not
        finished; then call `prepare_append` in a worker first."""
        return self._active.is_open and not self._roll_is_due(size, now_ms) and self._state.pending not in CUTS

    def _roll_is_due(self, size: int, now_ms: int) -> bool:
        active = self._active
        if not active.size:
            return False
        return (
            active.size + size > self.config.segment_bytes
            or now_ms - active.since_ms >= self._longest_open_ms()
            or self._end - active.base_offset > _MOST_OFFSETS
        )

    def _longest_open_ms(self) -> int:
        """A record that must be compacted by then must be in a sealed segment by then."""
        config = self.config
        if config.compacts and config.max_compaction_lag_ms != FOREVER:
            return min(config.segment_ms, config.max_compaction_lag_ms)
        return config.segment_ms

    def roll_due(self, now_ms: int) -> bool:
        """Is the active segment so old, or so full, that it should be rolled although nothing is appended?"""
        active = self._active
        return self._roll_is_due(0, now_ms) or roll_for_retention(
            active.info_at(now_ms), active.since_ms, self.config, now_ms
        )

    def prepare_append(self, size: int, now_ms: int) -> None:
        """Worker: open the active file, or roll. Raises `StorageFull`, `StorageFailed`, `LogClosed`."""
        with self._lock:
            self._check_usable()
            try:
                self._finish_cut()
                if self._roll_is_due(size, now_ms):
                    self._roll()
                self._active.last_used = now_ms
                self._active.open_for_append()
            except OSError as error:
                self._fail(error, "starting a segment")

    def roll(self) -> None:
        """Worker: seal the active segment and start a new one, unless it is empty. Raises as `prepare_append`."""
        with self._lock:
            self._check_usable()
            try:
                self._finish_cut()
                if self._active.size:
                    self._roll()
            except OSError as error:
                self._fail(error, "starting a segment")

    def _roll(self) -> None:
        """Each step is durable before the next; a crash between any two leaves what recovery handles: data without
        a sealed index, a sealed index on the last segment, a producer snapshot at the log's end, an empty last segment,
        an old recovery point."""
        old = self._active
        self._sync_active(always=True)
        index = old.seal_index()
        self._write_producers()
        new = self._new_segment(old.next_offset)
        new.create_file()
        try:
            self._fs.sync_dir(self.folder)
        except OSError as error:
            self._fail(error, "starting a segment", fatal=True)
        self._flushed = max(self._flushed, self._end)
        old.sealed_with(index)
        self._set_segments((*self._segments, new))
        try:
            self._save(self._present_state())
        except OSError as error:
            if not is_full(error):  # else the next checkpoint saves it; until then more is scanned after a crash
                raise
        first = self._segments[0].base_offset
        if first != self._snapshots_from:  # it looks through the folder: not for each segment of a long log
            drop_snapshots(self._fs, self.folder, below=first)
            self._snapshots_from = first

    def _write_producers(self) -> None:
        """P2: the producers' state at the log's end, which is on the disk. Raises `OSError`."""
        write_snapshot(self._fs, snapshot_path(self.folder, self._end), self._end, self.producers.rows(self._now_ms()))

    def judge(self, batches: Sequence[tuple[int, BatchHeader]], may_evict: bool = False) -> list[int] | None:
        """P3, to be called right before `append` by a leader: None = append them all; see `producer_check.judge`."""
        return judge(self.producers, batches, self._now_ms(), may_evict)

    def producer_limit_problem(self, may_evict: bool) -> str:
        """See `producer_check.limit_problem`."""
        return limit_problem(self.producers, self._now_ms(), may_evict)

    def begin_epoch(self, leader_epoch: int, start_offset: int | None = None) -> None:
        """Worker: make `leader_epoch` durable before its first append (S1), from `start_offset` (default: the end)
        on. Nothing happens if it is the newest one already. Raises `FencedLeaderEpoch` for an older one."""
        with self._lock:
            self._check_usable()
            try:
                self.leader_epochs.begin(leader_epoch, self._end if start_offset is None else start_offset)
            except OSError as error:
                self._fail(error, "writing the leader epoch")

    def forget_unused_epochs(self) -> None:
        """Worker: epochs that were begun and wrote nothing are void, durably; a leader may then send records of an
        older one. Raises `StorageFull`, `StorageFailed`."""
        with self._lock:
            self._check_usable()
            try:
                self.leader_epochs.forget_beyond(self._end)
            except OSError as error:
                self._fail(error, "forgetting unused leader epochs")

    def append(
        self,
        data: bytearray | memoryview,
        batches: Sequence[tuple[int, BatchHeader]],
        leader_epoch: int,
        now_ms: int,
    ) -> AppendResult:
        """Stamp offsets and epoch into `data` in place (L2) and append it with one write. `batches` are (position in
        `data`, header) of all its batches, checked before. All or nothing. Raises `StorageFull`, `StorageFailed`,
        `LogClosed`, `FencedLeaderEpoch`; `NotReady` if `begin_epoch` was not called."""
        if leader_epoch != self.leader_epochs.latest or leader_epoch < 0:
            self._refuse_epoch(leader_epoch)
        base = offset = self._end
        for at, header in batches:
            stamp(data, at, offset, leader_epoch)
            offset += header.last_offset_delta + 1
        return self._write(data, batches, base, offset, now_ms)

    def append_stamped(
        self, data: bytes | bytearray | memoryview, batches: Sequence[tuple[int, BatchHeader]], now_ms: int
    ) -> AppendResult:
        """Append batches that carry their offsets: they must continue the log densely, in epochs begun before.
        Raises as `append`, and `InvalidBatch`; nothing is written then."""
        base = offset = self._end
        for _, header in batches:
            if header.base_offset != offset or header.last_offset_delta < 0:
                raise InvalidBatch(f"a batch of offset {header.base_offset} cannot stand at the log's end {offset}")
            if header.leader_epoch != self.leader_epochs.epoch_at(offset) or header.leader_epoch < 0:
                self._refuse_epoch(header.leader_epoch)
            offset = header.next_offset
        if self.leader_epochs.in_doubt:
            self._refuse_epoch(self.leader_epochs.latest)
        return self._write(data, batches, base, offset, now_ms)

    def epochs_to_begin(self, batches: Sequence[tuple[int, BatchHeader]]) -> list[tuple[int, int]]:
        """(epoch, start offset) pairs that `begin_epoch` must be called with before `append_stamped`."""
        newest, result = self.leader_epochs.latest, []
        for _, header in batches:
            if header.leader_epoch > newest:
                newest = header.leader_epoch
                result.append((newest, header.base_offset))
        return result

    def _write(
        self,
        data: bytes | bytearray | memoryview,
        batches: Sequence[tuple[int, BatchHeader]],
        base: int,
        end: int,
        now_ms: int,
    ) -> AppendResult:
        if self._failure is not None or self._closed:
            self._check_usable()
        active = self._active
        try:
            position = active.write(data)
        except ShortWrite as error:
            raise StorageFull(f"appending to {self.identity.topic_partition}: {error}; free space") from error
        except OSError as error:
            self._fail(error, "appending")
        if not active.since_ms:
            active.since_ms = now_ms
        if now_ms > active.written_ms:
            active.written_ms = now_ms
        active.last_used = now_ms
        newest, offset = -1, base
        for at, header in batches:
            active.note(position + at, offset, header.max_timestamp)
            if header.producer_id >= 0:
                self.producers.appended(
                    header.producer_id,
                    header.producer_epoch,
                    header.base_sequence,
                    header.last_offset_delta,
                    offset,
                    self._now_ms(),
                )
            if header.max_timestamp > newest:
                newest = header.max_timestamp
            offset += header.last_offset_delta + 1
        size = len(data)
        active.grow(size, end)
        self._end = end
        return AppendResult(base, end, size, newest)

    def _refuse_epoch(self, epoch: int) -> None:
        latest = self.leader_epochs.latest
        if 0 <= epoch < latest:
            raise FencedLeaderEpoch(f"an append of leader epoch {epoch} comes after {latest}", {"epoch": latest})
        raise NotReady(f"leader epoch {epoch} was not begun on {self.identity.topic_partition}")

    def sync(self) -> int:
        """Worker: force to the disk what was appended before the call; returns the end offset that is durable now.
        Raises `StorageFailed` on any error (S3): it is never retried, the broker must exit."""
        with self._lock:
            self._check_usable()
            end = self._end
            self._sync_active()
            self._write_journal(_FLUSH_INDEX_AT)
            return end

    def _write_journal(self, at_least: int) -> None:
        """Append new index entries to their files, if there are that many. A full disk does not matter: the entries
        stay in memory and are scanned again after a crash."""
        active = self._active
        if active.journal is None or active.pending_entries < at_least:
            return
        try:
            active.write_journal()
        except OSError as error:
            if not is_full(error):
                self._fail(error, "writing the index")
