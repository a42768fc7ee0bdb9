"""The log of one partition.

One owner calls `append`, `ready_to_append`, `read(cached_only=True)`, `mark_flushed` and the properties on the event
loop. Other methods block and run in a worker thread, holding `_lock` while they change files. The owner pauses appends
during `prepare_append`, `begin_epoch`, `truncate_to`, `reset_to`, `swap`, `close` and `delete`. `sync` may run during
appends. Reads and compaction passes may run at any time, so an append publishes the end offset last.

A truncation or reset is recorded in the state file first, and recovery completes it after a crash, so a power failure
between unlinks cannot leave a gap. If the disk is too full to record it, nothing changes. If the disk fills later, the
truncation takes effect and its remaining writes are completed before the next append.
"""

from __future__ import annotations

import contextlib
import sys
import threading
from collections.abc import Callable, Iterator, Sequence

import msgspec

from flyq.host.clock import Clock
from flyq.host.filesystem import Buffer, FileSystem
from flyq.model.errors import (
    CorruptLog,
    CorruptState,
    FencedLeaderEpoch,
    ForeignFolder,
    InvalidBatch,
    NotReady,
    OffsetOutOfRange,
    StorageFailed,
    StorageFull,
)
from flyq.model.limits import MIB, RAFT_DISK_MARGIN
from flyq.model.topic_config import FOREVER, TopicConfig
from flyq.records.header import BatchHeader, stamp
from flyq.storage.compaction.backlog import CompactionBacklog, backlog_of
from flyq.storage.compaction.cleaner import Abandoned, CompactionPass, PassSource, Prepared
from flyq.storage.compaction.key_map import SALT_SIZE
from flyq.storage.compaction.strategy import CompactionView, compactable, expired_below, marks_after
from flyq.storage.compaction.swap import drop_swap_files, put_in_place
from flyq.storage.files.directory_names import NEW_SUFFIX, removed_name
from flyq.storage.files.failures import is_full, storage_error
from flyq.storage.files.file_cache import FileCache
from flyq.storage.files.identity import META_FILE, PartitionIdentity, check_identity, encode_identity
from flyq.storage.files.log_types import (
    NO_TIMESTAMP,
    AppendResult,
    DeletedSegments,
    IndexGap,
    IndexState,
    LogDescription,
    LogTotals,
    ReadResult,
    RecoveryPoint,
    SegmentDescription,
    SegmentInfo,
)
from flyq.storage.log.index_manager import IndexManager
from flyq.storage.log.log_state import (
    NOTHING,
    RESET,
    STATE_FILE,
    SWAP,
    TRUNCATE,
    LogState,
    encode_state,
    read_state,
    reset_epochs,
    reset_state,
    write_state,
)
from flyq.storage.log.reader import READ_ATTEMPTS, LogReader, SegmentChanged
from flyq.storage.log.recovery import Recovered, Recovery
from flyq.storage.log.segments import LogSegments, OffsetRange, drop_files, finish_reset
from flyq.storage.log.status import LogStatus
from flyq.storage.producers.sequence_check import check_sequences, limit_problem
from flyq.storage.producers.snapshot import (
    RESET_FILE,
    Rows,
    drop_snapshots,
    finish_reset_snapshot,
    prepare_reset,
    restore,
    snapshot_path,
    write_snapshot,
)
from flyq.storage.producers.state import ProducerTable, windows
from flyq.storage.segment.active_index import ActiveIndex
from flyq.storage.segment.details import SegmentDetails, details_of
from flyq.storage.segment.index_format import MAX_RELATIVE
from flyq.storage.segment.index_strategy import choice_of_log
from flyq.storage.segment.refill import refill
from flyq.storage.segment.retention import (
    WORTH_FREEING_BYTES,
    RetentionLimits,
    roll_for_retention,
    roll_for_space,
    segment_limit,
)
from flyq.storage.segment.scan import BASE, COUNT, DELTA, Damage, Fields
from flyq.storage.segment.sealed_index import IndexDamaged
from flyq.storage.segment.segment import (
    LOG_SUFFIX,
    Segment,
    ShortWrite,
    corrupt,
    stem_of,
)
from flyq.storage.segment.verification import verify

KEEP_FREE = 64 * MIB
"""Disk space that compaction leaves free for appends."""
_TRUNCATIONS = frozenset((TRUNCATE, RESET))
"""Operations that must not be pending in the state file during an append."""
_FLUSH_INDEX_AT = 512
"""Index entries are written at least a page at a time."""
_MAX_OFFSETS = MAX_RELATIVE // 2
"""A segment is rolled before its relative offsets can exceed 32 bits."""


class Log:
    """An append-only log of record batches in a directory. Use `create` or `open` to get one."""

    def __init__(
        self,
        fs: FileSystem,
        folder: str,
        identity: PartitionIdentity,
        config: TopicConfig,
        clock: Clock,
        cache: FileCache,
        recovered: Recovered,
    ) -> None:
        self.folder = folder
        self.identity = identity
        self.config = config
        self.leader_epochs = recovered.epochs
        self.report = recovered.report
        self.producers = recovered.producers
        """Derived from the log (P2), and changed under the same threading rules."""
        self._fs = fs
        self._clock = clock
        self._cache = cache
        self._trimmed_to = self._trim_declined_at = 0
        """The log start offsets at the last trim, and when a trim was last found not to be worthwhile."""
        self._snapshots_from = -1
        """No producer snapshot remains below this offset."""
        self._state = state = recovered.state
        self._range = OffsetRange(state.log_start_offset, recovered.segments[-1].next_offset)
        self._flushed = self._range.end
        self._high_watermark = state.high_watermark
        self._high_watermark_epoch = state.high_watermark_epoch
        self._lock = threading.RLock()
        self._status = LogStatus(folder, identity)
        self._segments = LogSegments(fs, recovered.segments)
        self._reader = LogReader(self._segments, self._range, self.leader_epochs, self._status)
        choice = choice_of_log(config, identity.partition)
        self._indexes = IndexManager(self._segments, self._status, self._lock, clock, choice)

    # -- Lifecycle ------------------------------------------------------------------------------------------------

    @classmethod
    def create(
        cls,
        fs: FileSystem,
        folder: str,
        identity: PartitionIdentity,
        config: TopicConfig,
        clock: Clock,
        *,
        cache: FileCache | None = None,
    ) -> Log:
        """Make the folder and an empty log at offset 0; both are durable, or there is no folder. Raises
        `ForeignFolder` when there is one, `StorageFull`, `StorageFailed`."""
        if fs.exists(folder):
            raise ForeignFolder(f"{folder} already exists and was left unchanged", {"folder": folder})
        draft = folder + NEW_SUFFIX
        try:
            fs.remove_tree(draft)
            fs.make_dirs(draft)
            contents = ((META_FILE, encode_identity(identity)), (STATE_FILE, encode_state(LogState())))
            for name, data in (*contents, (stem_of("", 0)[1:] + LOG_SUFFIX, b"")):
                file = fs.open_append(f"{draft}/{name}", exclusive=True)
                try:
                    if data:  # the empty log file needs only its name
                        if file.append([data]) != len(data):
                            raise OSError(28, "short write", file.path)
                        file.sync()
                finally:
                    file.close()
            fs.sync_dir(draft)
            fs.rename(draft, folder)
            fs.sync_dir(folder.rpartition("/")[0] or ".")
        except OSError as error:
            raise storage_error(error, f"creating {folder}") from error
        return cls.open(fs, folder, identity, config, clock, recovery=RecoveryPoint(), cache=cache)

    @classmethod
    def open(
        cls,
        fs: FileSystem,
        folder: str,
        identity: PartitionIdentity,
        config: TopicConfig,
        clock: Clock,
        *,
        recovery: RecoveryPoint,
        cache: FileCache | None = None,
        names_durable: bool = False,
    ) -> Log:
        """Open and recover (S4); `report` says what was found. `names_durable`: a sync has covered
        the folder since an earlier process changed it. Raises `ForeignFolder`, `CorruptLog` (details: folder, offset,
        reason; the log's data is unchanged then), `StorageFull`, `StorageFailed`."""
        cache = FileCache() if cache is None else cache
        try:
            check_identity(fs, folder, identity)
            opening = Recovery(
                fs, folder, identity.partition, config, clock, cache, recovery, names_durable=names_durable
            )
            found = opening.run()
        except OSError as error:
            raise storage_error(error, f"opening {folder}") from error
        return cls(fs, folder, identity, config, clock, cache, found)

    def close(self, clean: bool) -> None:
        """Worker: close the files; idempotent. With `clean` everything is flushed first, and index entries are kept
        for a quick start; the caller saves `recovery_point`. Raises `StorageFailed` (the files are closed then), also
        for a failure that was met before: such a log is never closed cleanly (S3)."""
        with self._lock:
            if self._status.closed:
                return
            try:
                if clean and self._status.failure is not None:
                    raise self._status.failure
                if clean:
                    self._sync_active()
                    self._flushed = self._range.end
                    self._indexes.write_journal(1)
                    self._save_producers()
            finally:
                self._status.closed = True
                self._segments.retire_all()

    def delete(self) -> None:
        """Worker: close and remove the folder. Durable after the rename that comes first. Raises `StorageFailed`."""
        with self._lock:
            self._status.closed = True
            self._segments.retire_all()
            try:
                parent, slash, name = self.folder.rpartition("/")
                removed = parent + slash + removed_name(name, self.identity.topic_id)
                self._fs.remove_tree(removed)
                self._fs.rename(self.folder, removed)
                self._fs.sync_dir(parent or ".")
                self._fs.remove_tree(removed)
            except OSError as error:
                self._status.fail(error, "deleting the log")

    def _save_producers(self) -> None:
        """A snapshot at the end saves the next start a scan; without room on the disk it scans."""
        if self._fs.exists(snapshot_path(self.folder, self._range.end)):
            return
        try:
            self._write_producers()
        except OSError as error:
            if not is_full(error):
                self._status.fail(error, "writing the producer snapshot")

    # -- Offsets and state ----------------------------------------------------------------------------------------

    @property
    def log_start_offset(self) -> int:
        """The first offset that can be read."""
        return self._range.start

    @property
    def log_end_offset(self) -> int:
        """The offset of the next record."""
        return self._range.end

    @property
    def flushed_offset(self) -> int:
        """Everything below is on the disk (FLO)."""
        return self._flushed

    @property
    def high_watermark(self) -> int:
        """Consumers read below it. Setting a lower value does nothing; one beyond the end is refused (I7)."""
        return self._high_watermark

    @high_watermark.setter
    def high_watermark(self, value: int) -> None:
        if value > self._range.end:
            raise OffsetOutOfRange(f"high watermark {value} exceeds the log end offset {self._range.end}")
        if value > self._high_watermark:
            self._high_watermark = value
            self._high_watermark_epoch = max(self.leader_epochs.latest, 0)

    def raise_high_watermark(self, value: int, learned_in: int) -> None:
        """Raise it to `value`, which the leader epoch `learned_in` told (F5), though no record of it be here. A lower
        value does nothing; one beyond the end is refused (I7)."""
        if value > self._range.end:
            raise OffsetOutOfRange(f"high watermark {value} exceeds the log end offset {self._range.end}")
        if value > self._high_watermark:
            self._high_watermark = value
            self._high_watermark_epoch = learned_in

    @property
    def high_watermark_epoch(self) -> int:
        """Leader epoch in which the high watermark was last raised (F5)."""
        return self._high_watermark_epoch

    @property
    def start_learned(self) -> int:
        """Leader epoch in which the log's start was last raised (F5); 0 = not known."""
        return self._state.start_learned

    @property
    def tombstone_horizon(self) -> int:
        """Highest offset below which tombstones have been removed (S8)."""
        return self._state.tombstone_horizon

    @property
    def restarted_for(self) -> tuple[int, int]:
        """(leader epoch, generation) for which this copy was last begun anew (F6); (-1, 0) = never."""
        return self._state.restart_epoch, self._state.restart_generation

    @property
    def size_bytes(self) -> int:
        """Bytes of all segments' log files."""
        return self._segments.sealed_bytes + self._segments.active.size

    @property
    def segments(self) -> tuple[SegmentInfo, ...]:
        """All segments, oldest first; the last one is active."""
        now_ms = self._clock.wall_ms()
        return tuple(segment.info_at(now_ms) for segment in self._segments.all)

    @property
    def recovery_point(self) -> RecoveryPoint:
        """What the broker should remember of this log outside its folder. May be asked while a worker truncates: the
        generation is read first and raised last, so that a point of it never says too much."""
        generation = self._state.generation
        return RecoveryPoint(self._flushed, self._high_watermark, self._high_watermark_epoch, generation)

    @property
    def closed(self) -> bool:
        """Was the log closed or deleted?"""
        return self._status.closed

    def producer_rows(self, start_offset: int) -> Sequence[tuple[int, int, int, bytes]]:
        """Worker, unless `start_offset` is the log's end: what a copy of this log that starts at this batch must know
        of its producers beforehand (F6); see `reset_to`. It is what stood there, not what is left of it in newer
        windows: the batches behind may be cut yet. Raises `StorageFailed`, `CorruptLog`."""
        now_ms = self._now_ms()
        if start_offset >= self._range.end:
            return self.producers.rows(now_ms)
        with self._lock:
            self._status.check_usable()
            try:
                found = restore(self._fs, self.folder, self._segments.all, start_offset, now_ms, [])
            except OSError as error:
                self._status.fail(error, "reading producer snapshots")
        return self.producers.rows_then(found, now_ms)

    def subfolder(self, name: str) -> str:
        """Worker: the folder `name` in the log's own, made if need be; what is in it is no part of the log. Never made
        once the log was closed or deleted: another one may have the place. Raises `LogClosed`, `StorageFailed`,
        `OSError`."""
        with self._lock:
            self._status.check_usable()
            path = f"{self.folder}/{name}"
            if not self._fs.is_dir(path):
                self._fs.make_dirs(path)
            return path

    def active_producers(self) -> list[tuple[int, int, int, int]]:
        """See `ProducerTable.active`."""
        return self.producers.active(self._now_ms(), self._clock.wall_ms())

    def expire_producers(self) -> int:
        """Forget producers that were idle for too long (P4); returns how many. Call it where appends are called, and
        not while a worker changes the log."""
        return self.producers.expire(self._now_ms())

    def mark_flushed(self, end: int) -> None:
        """The owner learned that everything below `end` is on the disk. Never while a worker truncates or resets."""
        if end > self._flushed:
            self._flushed = min(end, self._range.end)

    def _now_ms(self) -> int:
        """Milliseconds of a clock that never goes back: producers expire by it (P4)."""
        return int(self._clock.monotonic() * 1000)

    def _sync_active(self, *, always: bool = False) -> None:
        """fsync the active segment; any error at all means that the log cannot be trusted (S3)."""
        try:
            self._segments.active.sync(always=always)
        except OSError as error:
            self._status.failure = StorageFailed(
                f"flushing {self._segments.active.path} failed: {error}; the broker must stop, check the disk"
            )
            raise self._status.failure from error

    def _save(self, state: LogState) -> None:
        """Make `state` durable, then current. Raises `OSError`."""
        write_state(self._fs, self.folder, state)
        self._state = state

    def _present_state(self) -> LogState:
        return msgspec.structs.replace(
            self._state,
            log_start_offset=self._range.start,
            recovery_offset=self._flushed,
            high_watermark=self._high_watermark,
            high_watermark_epoch=self._high_watermark_epoch,
            active_base=self._segments.active.base_offset,
            active_since_ms=self._segments.active.since_ms,
        )

    def _new_segment(self, base_offset: int) -> Segment:
        return Segment.new_active(self._fs, self._cache, self.folder, base_offset, self._indexes.choice)

    # -- Append, roll and flush -----------------------------------------------------------------------------------

    def ready_to_append(self, size: int, now_ms: int) -> bool:
        """Can `append` of `size` bytes run at once? False: the active file is closed, a roll is due, or a cut is not
        finished; then call `prepare_append` in a worker first."""
        return (
            self._segments.active.is_open
            and not self._roll_is_due(size, now_ms)
            and self._state.pending not in _TRUNCATIONS
        )

    def _roll_is_due(self, size: int, now_ms: int) -> bool:
        active = self._segments.active
        if not active.size:
            return False
        return (
            active.size + size > segment_limit(self.config)
            or now_ms - active.since_ms >= self._longest_open_ms()
            or self._range.end - active.base_offset > _MAX_OFFSETS
        )

    def _longest_open_ms(self) -> int:
        """A record that must be compacted by then must be in a sealed segment by then."""
        config = self.config
        if config.max_compaction_lag_ms != FOREVER and config.compacts:
            return min(config.segment_ms, config.max_compaction_lag_ms)
        return config.segment_ms

    def roll_due(self, now_ms: int, *, disk_low: bool = False) -> bool:
        """Whether the active segment should be rolled although nothing is appended."""
        active = self._segments.active
        info = active.info_at(now_ms)
        return (
            self._roll_is_due(0, now_ms)
            or roll_for_retention(info, active.since_ms, self.config, now_ms)
            or roll_for_space(info, self._range.start, disk_low=disk_low)
        )

    def prepare_append(self, size: int, now_ms: int) -> None:
        """Worker: open the active file, or roll. Raises `StorageFull`, `StorageFailed`, `LogClosed`."""
        with self._lock:
            self._status.check_usable()
            try:
                self._finish_truncation()
                if self._roll_is_due(size, now_ms):
                    self._roll()
                self._segments.active.last_used = now_ms
                self._segments.active.open_for_append()
            except OSError as error:
                self._status.fail(error, "rolling a segment")

    def roll(self) -> None:
        """Worker: seal the active segment and start a new one, unless it is empty. Raises as `prepare_append`."""
        with self._lock:
            self._status.check_usable()
            try:
                self._finish_truncation()
                if self._segments.active.size:
                    self._roll()
            except OSError as error:
                self._status.fail(error, "rolling a segment")

    def _roll(self) -> None:
        """Each step is durable before the next; a crash between any two leaves what recovery handles: data without
        a sealed index, a sealed index on the last segment, a producer snapshot at the log's end, an empty last segment,
        an old recovery point."""
        old = self._segments.active
        self._sync_active(always=True)
        index = old.seal_index()
        self._write_producers()
        new = self._new_segment(old.next_offset)
        new.create_file()
        try:
            self._fs.sync_dir(self.folder)
        except OSError as error:
            self._status.fail(error, "rolling a segment", fatal=True)
        self._flushed = max(self._flushed, self._range.end)
        old.sealed_with(index)
        self._segments.replace((*self._segments.all, new))
        try:
            self._save(self._present_state())
        except OSError as error:
            if not is_full(error):  # else the next checkpoint saves it; until then more is scanned after a crash
                raise
        first = self._segments.all[0].base_offset
        if first != self._snapshots_from:  # it looks through the folder: not for each segment of a long log
            drop_snapshots(self._fs, self.folder, below=first)
            self._snapshots_from = first

    def _write_producers(self) -> None:
        """P2: the producers' state at the log's end, which is on the disk. Raises `OSError`."""
        write_snapshot(
            self._fs, snapshot_path(self.folder, self._range.end), self._range.end, self.producers.rows(self._now_ms())
        )

    def check_sequences(self, batches: Sequence[tuple[int, BatchHeader]], may_evict: bool = False) -> list[int] | None:
        """Validate sequences just before a leader appends (P3). None means that all batches are new."""
        return check_sequences(self.producers, batches, self._now_ms(), may_evict)

    def producer_limit_problem(self, may_evict: bool) -> str:
        """See `sequence_check.limit_problem`."""
        return limit_problem(self.producers, self._now_ms(), may_evict)

    def begin_epoch(self, leader_epoch: int, start_offset: int | None = None) -> None:
        """Worker: make `leader_epoch` durable before its first append (S1), from `start_offset` (default: the end)
        on. Nothing happens if it is the newest one already. Raises `FencedLeaderEpoch` for an older one."""
        with self._lock:
            self._status.check_usable()
            try:
                self.leader_epochs.begin(leader_epoch, self._range.end if start_offset is None else start_offset)
            except OSError as error:
                self._status.fail(error, "writing the leader epoch")

    def forget_unused_epochs(self) -> None:
        """Worker: epochs that were begun and wrote nothing are void, durably; a leader may then send records of an
        older one. Raises `StorageFull`, `StorageFailed`."""
        with self._lock:
            self._status.check_usable()
            try:
                self.leader_epochs.forget_beyond(self._range.end)
            except OSError as error:
                self._status.fail(error, "removing unused leader epochs")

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
        base = offset = self._range.end
        for at, header in batches:
            stamp(data, at, offset, leader_epoch)
            offset += header.last_offset_delta + 1
        return self._write(data, batches, base, offset, now_ms)

    def append_stamped(
        self, data: bytes | bytearray | memoryview, batches: Sequence[tuple[int, BatchHeader]], now_ms: int
    ) -> AppendResult:
        """Append batches that carry their offsets: they must continue the log densely, in epochs begun before.
        Raises as `append`, and `InvalidBatch`; nothing is written then."""
        base = offset = self._range.end
        for _, header in batches:
            if header.base_offset != offset or header.last_offset_delta < 0:
                raise InvalidBatch(
                    f"batch base offset {header.base_offset} does not continue the log at end offset {offset}"
                )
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
        if self._status.failure is not None or self._status.closed:
            self._status.check_usable()
        active = self._segments.active
        try:
            position = active.write(data)
        except ShortWrite as error:
            raise StorageFull(f"appending to {self.identity.topic_partition}: {error}; free some disk space") from error
        except OSError as error:
            self._status.fail(error, "appending")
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
        self._range.end = end
        return tuple.__new__(AppendResult, (base, end, size, newest))  # without the constructor's Python frame

    def _refuse_epoch(self, epoch: int) -> None:
        latest = self.leader_epochs.latest
        if 0 <= epoch < latest:
            raise FencedLeaderEpoch(
                f"cannot append in leader epoch {epoch}: the log is already at epoch {latest}", {"epoch": latest}
            )
        raise NotReady(f"leader epoch {epoch} has not started on {self.identity.topic_partition}")

    def sync(self) -> int:
        """Worker: force to the disk what was appended before the call; returns the end offset that is durable now.
        Raises `StorageFailed` on any error (S3): it is never retried, the broker must exit."""
        with self._lock:
            self._status.check_usable()
            end = self._range.end
            self._sync_active()
            self._indexes.write_journal(_FLUSH_INDEX_AT)
            return end

    # -- Read -----------------------------------------------------------------------------------------------------

    def read(self, offset: int, max_bytes: int, up_to: int, *, cached_only: bool = False) -> ReadResult | None:
        """Whole batches from the one that holds `offset` on, about `max_bytes` (but at least one batch), only those
        whose last offset is below `up_to`, all verified (S5): checksum, density, leader epoch.

        With `cached_only` nothing waits for the disk: None when something is not in memory. Raises
        `OffsetOutOfRange` (details: start, end), `CorruptLog`, `LogClosed`, `StorageFailed`.
        """
        for _ in range(READ_ATTEMPTS):
            if self._status.closed:
                self._status.check_usable()
            end = self._range.end
            if not self._range.start <= offset <= end:
                self._reader.out_of_range(offset)
            limit = min(up_to, end)
            if offset >= limit:
                return ReadResult(b"", offset, offset)
            try:
                return self._reader.read(offset, max_bytes, limit, cached_only)
            except SegmentChanged:
                continue
            except OSError as error:
                self._status.read_failed(error)
        raise CorruptLog(
            f"cannot read {self.folder} at offset {offset}: its segments were replaced repeatedly", {"offset": offset}
        )

    def stream_from_offset(self, offset: int, up_to: int | None = None, chunk_bytes: int = MIB) -> Iterator[memoryview]:
        """Read an offset range in chunks. Blocks on disk I/O.

        Args:
            offset: Reading starts at the batch that contains this offset.
            up_to: The exclusive end offset. Defaults to the current log end offset.
            chunk_bytes: The approximate size of each chunk.

        Returns:
            An iterator over chunks of complete, verified batches.

        Raises:
            OffsetOutOfRange: `offset` is below the log start offset.
            CorruptLog: A batch is damaged.
            LogClosed: The log is closed.
            StorageFailed: An I/O error occurred.
        """
        end = self._range.end if up_to is None else min(up_to, self._range.end)
        while offset < end:
            result = self.read(offset, chunk_bytes, end)
            if result is None or not result.data:
                return
            yield memoryview(result.data)
            offset = result.next_offset

    def backwards(self, from_offset: int | None = None, chunk_bytes: int = MIB) -> Iterator[tuple[Buffer, Fields]]:
        """See `LogReader.backwards`."""
        return self._reader.backwards(from_offset, chunk_bytes)

    def read_backwards(self, before: int, max_bytes: int, up_to: int) -> list[Buffer]:
        """See `LogReader.read_backwards`."""
        return self._reader.read_backwards(before, max_bytes, up_to)

    def verify_sealed(self, base_offset: int, pace: Callable[[int], None]) -> bool:
        """Worker: read the sealed segment that begins at `base_offset` whole, and check it as reads do (S5). `pace` is
        told how many bytes were read, often, and may raise. False = there is no such segment (any more). Raises
        `CorruptLog`, `LogClosed`, `StorageFailed`."""
        self._status.check_usable()
        segment = next((segment for segment in self._segments.all[:-1] if segment.base_offset == base_offset), None)
        if segment is None:
            return False
        try:
            verify(segment, self.leader_epochs, pace)
        except (Damage, OSError) as error:
            with self._lock:  # who changes the log holds it: by now the segment is replaced, or nobody touched it
                self._status.check_usable()
                if segment not in self._segments.all:
                    return False
            if isinstance(error, Damage):
                raise corrupt(segment, error.offset, str(error)) from None
            if isinstance(error, FileNotFoundError):
                raise corrupt(segment, base_offset, "the file is missing") from None
            self._status.read_failed(error)
        return True

    def offset_for_timestamp(self, timestamp_ms: int, up_to: int | None = None) -> tuple[int, int] | None:
        """See `LogReader.offset_for_timestamp`."""
        return self._reader.offset_for_timestamp(timestamp_ms, up_to)

    # -- Truncate and reset ---------------------------------------------------------------------------------------

    def truncate_to(self, offset: int, *, below_high_watermark: bool = False) -> None:
        """Worker, appends parked: drop everything from the start of the batch that holds `offset` on (F5); durable
        when it returns. Nothing happens at or beyond the end. Raises `OffsetOutOfRange` below the log's start, and
        below the high watermark unless told so (I8; M5 has the one exception); `StorageFull` (nothing has changed),
        `StorageFailed`, `CorruptLog`."""
        with self._lock:
            self._status.check_usable()
            if offset >= self._range.end:
                return
            if offset < self._range.start:
                raise OffsetOutOfRange(f"cannot truncate to {offset}: the log start offset is {self._range.start}")
            index = max(i for i, segment in enumerate(self._segments.all) if segment.base_offset <= offset)
            kept, dropped = self._segments.all[:index], self._segments.all[index:]
            try:
                fresh = self._shortened(dropped[0], offset)
                if fresh.next_offset < self._high_watermark and not below_high_watermark:
                    raise OffsetOutOfRange(
                        f"truncation to {fresh.next_offset} is below the high watermark {self._high_watermark} (I8)"
                    )
                now_ms = self._now_ms()
                producers = restore(self._fs, self.folder, (*kept, dropped[0]), fresh.next_offset, now_ms, [])
                self._truncate(kept, dropped, fresh, producers)
            except OSError as error:
                self._status.fail(error, "truncating", fatal=True)

    def _shortened(self, segment: Segment, offset: int) -> Segment:
        """What `segment` will be when it ends before the batch that holds `offset`; nothing is changed."""
        fresh = self._new_segment(segment.base_offset)
        fresh.since_ms, fresh.written_ms = segment.since_ms, segment.written_ms
        if segment.index.tag == fresh.index.tag and isinstance(fresh.index, ActiveIndex):
            with contextlib.suppress(IndexDamaged):  # then it is built from the log
                fresh.index.load(*segment.index.raw(), below=offset - segment.base_offset - 1)
        damage = refill(fresh, segment.file(), segment.size, verify=False, below=offset)
        if damage is not None:
            raise corrupt(segment, damage.offset, str(damage))
        return fresh

    def _truncate(
        self, kept: tuple[Segment, ...], dropped: tuple[Segment, ...], fresh: Segment, producers: ProducerTable
    ) -> None:
        offset = fresh.next_offset
        start = min(self._range.start, offset)  # less only if the start is inside the batch that goes (L10)
        state = msgspec.structs.replace(
            self._present_state(),
            log_start_offset=start,
            recovery_offset=min(self._flushed, offset),
            high_watermark=min(self._high_watermark, offset),
            generation=self._state.generation + 1,
            pending=TRUNCATE,
            pending_offset=offset,
            compacted_to=min(self._state.compacted_to, offset),
            marks=tuple(mark for mark in self._state.marks if mark[0] <= offset),
        )
        self._commit_truncation(state, offset, "truncating")
        self._range.start, self._range.end = start, offset
        self.producers = producers
        self._segments.replace((*kept, fresh))
        for segment in dropped:
            segment.retire()
        self._reader.clear_hints()
        drop_snapshots(self._fs, self.folder, above=offset)
        drop_files(self._fs, self.folder, [segment.stem for segment in dropped[1:]], [fresh.stem])
        file = fresh.open_after_cut(fresh.size)
        file.sync()
        fresh.mark_synced()
        self._flushed = offset
        with _ignore_disk_full():
            self.leader_epochs.forget_beyond(offset)
        with _ignore_disk_full():
            self._finish_truncation()

    def reset_to(
        self,
        offset: int,
        *,
        previous_epoch: int = -1,
        learned_in: int = 0,
        horizon: int = 0,
        restarted_for: tuple[int, int] = (-1, 0),
        producers: Rows = (),
    ) -> None:
        """Worker, appends parked: drop everything and start empty at `offset` (F6, L10), durably. `previous_epoch`
        is the epoch of record `offset - 1` if it is known; `learned_in` the leader epoch that asks for it, whose
        tombstone horizon is taken over; `producers` the leader's `producer_rows(offset)`. Raises `StorageFull` (nothing
        has changed), `StorageFailed`; `ValueError` for rows that cannot be."""
        if offset < 0:
            raise OffsetOutOfRange(f"invalid log start offset {offset}")
        with self._lock:
            self._status.check_usable()
            state = msgspec.structs.replace(
                reset_state(self._present_state(), offset, previous_epoch),
                high_watermark_epoch=max(previous_epoch, learned_in, 0),
                start_learned=learned_in,
                tombstone_horizon=horizon,
                restart_epoch=restarted_for[0],
                restart_generation=restarted_for[1],
            )
            table = ProducerTable()
            table.load(producers, self._now_ms())
            try:
                self._finish_truncation()  # it may need the file that is written next
                prepare_reset(self._fs, self.folder, offset, producers)
            except OSError as error:
                self._status.fail(error, "resetting")
            self._commit_truncation(state, offset, "resetting")
            try:
                self._reset(state, offset, table)
            except OSError as error:
                self._status.fail(error, "resetting", fatal=True)

    def _reset(self, state: LogState, offset: int, producers: ProducerTable) -> None:
        self._segments.retire_all()
        self._segments.deleted.clear()
        self._range.start = self._range.end = self._flushed = self._high_watermark = offset
        self._high_watermark_epoch = state.high_watermark_epoch
        self._segments.replace((self._new_segment(offset),))
        self._reader.clear_hints()
        self.producers = producers
        finish_reset(self._fs, self.folder)
        with _ignore_disk_full():
            self.leader_epochs.replace(reset_epochs(state))
        with _ignore_disk_full():
            self._finish_truncation()

    def _commit_truncation(self, state: LogState, offset: int, what: str) -> None:
        """From now on a change is finished whatever happens; what stands above `offset` counts no more. A full disk
        refuses it here, and nothing has changed: raises `StorageFull`."""
        flushed, watermark = self._flushed, self._high_watermark
        self._flushed, self._high_watermark = min(flushed, offset), min(watermark, offset)
        try:
            self._save(state)
        except OSError as error:
            if not (is_full(error) and self._saved_state_unchanged()):
                self._status.fail(error, what, fatal=True)
            self._flushed, self._high_watermark = flushed, watermark
            self._status.fail(error, what)

    def _saved_state_unchanged(self) -> bool:
        """Is the state on the disk still one from before the change, which would be finished one day else? Every cut
        raises the generation; other fields may differ: after a start, memory has the checkpoint's high watermark."""
        try:
            return read_state(self._fs, self.folder).generation == self._state.generation
        except (OSError, CorruptState):
            return False

    def _finish_truncation(self) -> None:
        """Note that the last cut is done; before that, make what a reset needs: an empty segment and its producers.
        Until then a start would cut again, and take what was appended since. May be repeated. Raises `OSError`."""
        pending, active = self._state.pending, self._segments.active
        if pending not in _TRUNCATIONS:
            return
        if pending == RESET:
            if not self._fs.exists(active.path):
                active.create_file()
            finish_reset_snapshot(self._fs, self.folder, active.base_offset, self._now_ms())
            self._fs.sync_dir(self.folder)
        self._save(msgspec.structs.replace(self._present_state(), pending=NOTHING))
        if pending == RESET:
            self._fs.unlink(f"{self.folder}/{RESET_FILE}")

    # -- Retention ------------------------------------------------------------------------------------------------

    def advance_log_start(self, offset: int, learned_in: int = 0) -> None:
        """Worker: readers start at `offset` from now on, durably (L10); whole segments below it can be deleted.
        `learned_in` is the leader epoch that asks for it (F5). A lower offset than now does nothing. Raises
        `OffsetOutOfRange` beyond the end, `StorageFull`, `StorageFailed`."""
        with self._lock:
            self._status.check_usable()
            if offset > self._range.end:
                raise OffsetOutOfRange(f"log start offset {offset} would exceed the log end offset {self._range.end}")
            if offset <= self._range.start:
                return
            if offset > self._flushed:
                end = self._range.end
                self._sync_active()  # or a power cut could leave a log that ends before its start
                self._flushed = end
            try:
                self._raise_start(offset, learned_in)
            except OSError as error:
                self._status.fail(error, "advancing the log start offset")

    def _raise_start(self, offset: int, learned_in: int) -> None:
        epoch = self.leader_epochs.epoch_at(offset - 1)
        watermark = max(self._high_watermark, offset)
        self._save(
            msgspec.structs.replace(
                self._present_state(),
                log_start_offset=offset,
                start_epoch=epoch,
                high_watermark=watermark,
                start_learned=max(self._state.start_learned, learned_in),
            )
        )
        self._range.start = offset
        if offset > self._high_watermark:  # not `watermark`: the owner may have raised it since that was read (I7)
            self._high_watermark = offset
        try:
            self.leader_epochs.cut_start(offset)
        except OSError as error:
            if not is_full(error):  # else the old entries stay; they are right too
                raise

    @property
    def start_epoch(self) -> int:
        """Epoch of the record before the log's start (L10), -1 if it is not known."""
        return self._state.start_epoch

    def deletable_segments(self) -> int:
        """Sealed segments that lie wholly below the log's start."""
        return sum(segment.next_offset <= self._range.start for segment in self._segments.all[:-1])

    def delete_segments(self, count: int) -> DeletedSegments:
        """Worker: take the oldest `count` sealed segments (never the active one) out of the log: the log's start is
        raised durably, then their files are renamed; `purge_deleted` unlinks them later. Readers that hold them
        finish. Raises `StorageFull`, `StorageFailed`."""
        with self._lock:
            self._status.check_usable()
            count = max(0, min(count, len(self._segments.all) - 1))
            gone, kept = self._segments.all[:count], self._segments.all[count:]
            if not gone:
                return DeletedSegments(0, 0, self._range.start)
            try:
                if kept[0].base_offset > self._range.start:
                    self._raise_start(kept[0].base_offset, max(self.leader_epochs.latest, 0))
                self._segments.delete_oldest(count, self._clock.wall_ms())
                self._fs.sync_dir(self.folder)
            except OSError as error:
                self._status.fail(error, "deleting segments")
            return DeletedSegments(count, sum(segment.size for segment in gone), self._range.start)

    @property
    def has_deleted(self) -> bool:
        """Are there deleted segments whose files `purge_deleted` has yet to unlink?"""
        return bool(self._segments.deleted)

    def purge_deleted(self, now_ms: int, *, at_once: bool = False) -> int:
        """Worker: unlink the files of segments deleted `file.delete.delay.ms` ago, or all `at_once`; returns the
        bytes freed. Raises `StorageFailed`."""
        with self._lock:
            self._status.check_usable()
            try:
                return self._segments.purge(sys.maxsize if at_once else now_ms - self.config.file_delete_delay_ms)
            except OSError as error:
                self._status.fail(error, "unlinking deleted segments")

    def locate_retained(self, limits: RetentionLimits) -> int:
        """Worker: the offset of a batch before which `limits` allow all records to be deleted, or 0. Raises
        `CorruptLog`, `StorageFailed`, `LogClosed`."""
        with self._lock:
            self._status.check_usable()
            oldest = self._segments.all[0]
            if (oldest.base_offset, oldest.size) != (limits.base_offset, limits.size):
                return 0
            try:
                places = [oldest.locate_position(limits.position)]
                if limits.timestamp is not None:
                    places.append(oldest.locate_time(limits.timestamp))
            except OSError as error:
                self._status.fail(error, "reading an index")
            return oldest.base_offset + max(place.relative for place in places)

    @property
    def may_trim(self) -> bool:
        """Whether the log start has moved within a sealed segment since a trim was last done or declined."""
        oldest, start = self._segments.all[0], self._range.start
        return (
            oldest is not self._segments.active
            and max(oldest.base_offset, self._trimmed_to, self._trim_declined_at) < start
            and start < oldest.next_offset <= self._high_watermark
            and oldest.size >= WORTH_FREEING_BYTES
        )

    def prepare_trim(self, pace: Callable[[int], None]) -> Prepared | None:
        """Worker: write a replacement for the oldest segment, for `swap`, if at least half of it was deleted since
        its last trim (S7). Raises as a compaction pass."""
        self._settle_last_swap()
        with self._lock:
            if not self.may_trim:
                return None
            oldest = self._segments.all[0]
            source = self._pass_source((oldest,), self._state, 0, frozenset(), RAFT_DISK_MARGIN)
            try:
                emptied = oldest.locate(max(self._trimmed_to, oldest.base_offset)).position
                deleted = oldest.locate(source.log_start).position - emptied
            except OSError as error:
                self._status.fail(error, "reading an index")
        if 2 * deleted < oldest.size:
            self._trim_declined_at = source.log_start
            return None
        prepared = CompactionPass(source, 0, bytes(SALT_SIZE), pace).trim(oldest.size - deleted)
        if prepared is None:  # trimmed before the log was opened
            self._trimmed_to = source.log_start
        return prepared

    # -- Compaction (S8) ------------------------------------------------------------------------------------------

    @property
    def compacted_to(self) -> int:
        """A pass has seen everything below."""
        return self._state.compacted_to

    def compaction_view(self, now_ms: int) -> CompactionView:
        """Worker: what the choice needs to know. Raises `LogClosed`, `CorruptLog`, `StorageFailed`."""
        self._status.check_usable()
        segments, state = self._segments.all, self._state
        found = compactable(
            [segment.info_at(now_ms) for segment in segments], self.config, now_ms, self._high_watermark
        )
        dirty = [segment for segment in segments[: len(found)] if segment.next_offset > self.compacted_to]
        due = bool(found) and expired_below(state.marks, self.config, now_ms) > 0
        since = self._first_timestamp(dirty, now_ms) if self.config.max_compaction_lag_ms != FOREVER else NO_TIMESTAMP
        return CompactionView(found, self.compacted_to, since, due)

    def compaction_backlog(self, now_ms: int) -> CompactionBacklog:
        """Worker: what a pass could do now, and what it must leave. Raises `InvalidConfig`, and as the view."""
        segments = self.segments
        return backlog_of(segments, self.compaction_view(now_ms), self.config, now_ms, self._high_watermark)

    def _first_timestamp(self, dirty: list[Segment], now_ms: int) -> int:
        """That of the first batch that no pass has seen, capped by broker time."""
        if not dirty:
            return NO_TIMESTAMP
        try:
            for _, fields, _ in dirty[0].scan(dirty[0].locate(max(self.compacted_to, dirty[0].base_offset))):
                if fields[BASE] + fields[DELTA] >= self.compacted_to and fields[COUNT]:
                    first = fields[7] if fields[7] >= 0 else fields[8]  # a Kafka record may have no timestamp
                    return min(first, dirty[0].since_ms or dirty[0].newest_ms(now_ms))
        except (Damage, CorruptLog, FileNotFoundError):
            pass  # whoever compacts, or reads, meets it
        except OSError as error:
            self._status.read_failed(error)
        return dirty[0].newest_ms(now_ms)

    def begin_compaction(
        self,
        count: int,
        now_ms: int,
        *,
        budget: int,
        salt: bytes,
        pace: Callable[[int], None],
        keep_free: int = KEEP_FREE,
        keep_tombstones: bool = False,
    ) -> CompactionPass:
        """Worker: a pass over the oldest `count` segments of a `compaction_view`. `salt` is random. Raises `LogClosed`,
        `CorruptLog`, `StorageFull`, `StorageFailed`; `Abandoned` if retention has left fewer since."""
        self._settle_last_swap()
        segments, state, config = self._segments.all, self._state, self.config
        found = compactable([segment.info_at(now_ms) for segment in segments], config, now_ms, self._high_watermark)
        if not 0 < count <= len(found):
            raise Abandoned(f"only {len(found)} of the {count} selected segments can be compacted")
        expired = 0 if keep_tombstones else expired_below(state.marks, config, now_ms)
        source = self._pass_source(segments[:count], state, expired, self._protected(segments[:count]), keep_free)
        return CompactionPass(source, budget, salt, pace)

    def _pass_source(
        self, segments: tuple[Segment, ...], state: LogState, expired: int, protected: frozenset[int], keep_free: int
    ) -> PassSource:
        return PassSource(
            self._fs,
            self.folder,
            segments,
            state.generation,
            self.leader_epochs,
            self.compacted_to,
            self._range.start,
            expired,
            protected,
            self.producers.evicted,
            segment_limit(self.config),
            keep_free,
            self._new_segment,
        )

    def _settle_last_swap(self) -> None:
        """A full disk may have kept the state from saying that the last swap, or cut, is done: then a start would do it
        again, and must not find what a new pass has only begun to write."""
        with self._lock:
            self._status.check_usable()
            try:
                self._finish_truncation()
                if self._state.pending == SWAP:
                    self._save(msgspec.structs.replace(self._present_state(), pending=NOTHING, pending_offset=0))
            except OSError as error:
                self._status.fail(error, "finishing a swap")

    def _protected(self, segments: tuple[Segment, ...]) -> frozenset[int]:
        """Base offsets of the last batches, before the end of `segments`, of every producer that is remembered. Of its
        last batches below this or any later high watermark, those that lie in these segments are among them."""
        now_ms = self._now_ms()
        table: ProducerTable
        try:
            table = restore(self._fs, self.folder, segments, segments[-1].next_offset, now_ms, [])
        except OSError as error:
            self._status.check_usable()  # the folder may be gone with the partition
            self._status.fail(error, "reading producer snapshots")
        return windows(self.producers.rows_then(table, now_ms))

    def swap(self, prepared: Prepared) -> bool:
        """Worker, appends parked: put a compacted segment in the place of its sources, durably; readers of those finish
        on them. False, and nothing has changed, when the log is not the one any more that was compacted. Raises
        `StorageFull` (nothing has changed), `StorageFailed`, `LogClosed`."""
        with self._lock:
            prepared.swapped = False
            self._status.check_usable()
            at = self._place_of(prepared)
            if at < 0:
                self._drop(prepared)
                return False
            self._commit_swap(prepared)
            segments, fresh = self._segments.all, prepared.segment
            fresh.written_ms = max(segment.written_ms for segment in prepared.sources)
            self._segments.replace((*segments[:at], fresh, *segments[at + len(prepared.sources) :]))
            for segment in prepared.sources:
                segment.retire()
            self._reader.clear_hints()
            try:
                put_in_place(self._fs, self.folder, fresh.base_offset, fresh.next_offset)
                fresh.swapped_in()
                self._swap_is_done()
            except OSError as error:
                self._status.fail(error, "swapping in a compacted segment", fatal=True)
            prepared.swapped = True
            self._trimmed_to = max(self._trimmed_to, prepared.trimmed_to)
            return True

    def _place_of(self, prepared: Prepared) -> int:
        """Where the sources stand among the segments, -1 = not all of them do any more."""
        sources, segments = prepared.sources, self._segments.all
        if prepared.generation != self._state.generation or sources[-1].next_offset > self._high_watermark:
            return -1
        at = next((i for i, segment in enumerate(segments) if segment is sources[0]), -1)
        return at if at >= 0 and segments[at : at + len(sources)] == sources else -1

    def _commit_swap(self, prepared: Prepared) -> None:
        """From here on the swap is finished, whatever happens. The high watermark that is saved with it covers the
        compacted part (S4), and the horizon is durable before it (S8). Raises as `swap`."""
        state = msgspec.structs.replace(
            self._present_state(),
            pending=SWAP,
            swap_base=prepared.segment.base_offset,
            pending_offset=prepared.segment.next_offset,
            tombstone_horizon=max(self._state.tombstone_horizon, prepared.horizon),
        )
        try:
            self._save(state)
        except OSError as error:
            # once the file may say so, its word is kept: by the next start
            promised = not is_full(error) or read_state(self._fs, self.folder).pending == SWAP
            if not promised:
                self._drop(prepared)
            self._status.fail(error, "swapping in a compacted segment", fatal=promised)

    def _drop(self, prepared: Prepared) -> None:
        """Nobody needs what it wrote."""
        with contextlib.suppress(OSError):  # else the next start does it
            drop_swap_files(self._fs, prepared.segment.stem)

    def _swap_is_done(self) -> None:
        try:
            self._save(msgspec.structs.replace(self._present_state(), pending=NOTHING, pending_offset=0, swap_base=0))
        except OSError as error:
            if not is_full(error):  # else the next start finds nothing left to do
                raise

    def compacted(self, done: CompactionPass, now_ms: int) -> None:
        """Worker: a pass is over, and all that it wrote is in place. Raises `StorageFull`, `StorageFailed`."""
        with self._lock:
            self._status.check_usable()
            state = self._state
            if done.generation != state.generation or done.below < state.compacted_to:
                return
            fresh_tombstones = done.last_tombstone >= (state.marks[-1][0] if state.marks else 0)
            marks = marks_after(state.marks, done.expired, done.below, now_ms, has_tombstones=fresh_tombstones)
            try:
                self._save(msgspec.structs.replace(self._present_state(), compacted_to=done.below, marks=marks))
            except OSError as error:
                self._status.fail(error, "saving the compaction progress")

    # -- Indexes --------------------------------------------------------------------------------------------------

    def apply_config(self, config: TopicConfig) -> None:
        """Worker: limits hold at once; another index strategy holds for new segments at once and for old ones after
        `reindex_step`. The newest one is old, too: see `renew_active`."""
        choice = choice_of_log(config, self.identity.partition)
        with self._lock:
            self._indexes.set_strategy(choice)
            self.config = config

    def renew_active(self) -> None:
        """Worker, while appends are parked: if another strategy indexes the active segment, go on in a new one. Raises
        `StorageFailed`, `LogClosed`."""
        with self._lock:
            if self._segments.active.index.tag == self._indexes.choice[0]:
                return
            if not self._segments.active.size:
                self._segments.active.begin_index(self._indexes.choice)
                return
            with contextlib.suppress(StorageFull):  # then it is stale until it is rolled for another reason
                self.roll()

    def stale_segments(self) -> int:
        """See `IndexManager.stale_segments`."""
        return self._indexes.stale_segments()

    def index_state(self) -> IndexState:
        """See `IndexManager.index_state`."""
        return self._indexes.index_state()

    def rebuild_indexes(self) -> int:
        """See `IndexManager.rebuild_indexes`."""
        return self._indexes.rebuild_indexes()

    def reindex_step(self, max_segments: int = 1) -> bool:
        """See `IndexManager.reindex_step`."""
        return self._indexes.reindex_step(max_segments)

    def verify_indexes(self, offset: int, max_bytes: int) -> tuple[list[IndexGap], int]:
        """See `IndexManager.verify_indexes`."""
        return self._indexes.verify_indexes(offset, max_bytes)

    # -- Statistics and checkpoints -------------------------------------------------------------------------------

    def describe(self) -> LogDescription:
        """The log in numbers: segments, bytes, index density and staleness. No I/O."""
        segments = tuple(self._describe(segment) for segment in self._segments.all)
        return LogDescription(
            self._range.start,
            self._range.end,
            self._flushed,
            self._high_watermark,
            sum(segment.size for segment in segments),
            sum(segment.index_entries for segment in segments),
            sum(segment.index_bytes for segment in segments),
            sum(segment.stale for segment in segments),
            self._state.compacted_to,
            segments,
        )

    def numbers(self) -> LogTotals:
        """The log in a few sums; no I/O."""
        segments = self._segments.all
        indexes = [segment.index for segment in segments]
        return LogTotals(
            self.size_bytes,
            segments[-1].next_offset - segments[0].base_offset,
            len(indexes),
            sum([index.entries for index in indexes]),
            sum([index.size for index in indexes]),
        )

    def _describe(self, segment: Segment) -> SegmentDescription:
        index = segment.index
        return SegmentDescription(
            *segment.info, index.entries, index.size, index.tag, bool(self._indexes.stale_reason(segment))
        )

    def segment_details(self, seconds: float) -> dict[int, SegmentDetails]:
        """Worker: by base offset, what the disk tells of each segment. Records are counted for so long at the most."""
        until = self._clock.monotonic() + seconds

        def go_on() -> bool:
            return self._clock.monotonic() < until

        compacted_to = self._state.compacted_to
        return {s.base_offset: details_of(self._fs, s, compacted_to, go_on) for s in self._segments.all}

    def checkpoint(self) -> None:
        """Worker: write pending index entries and, if it changed, the state with the recovery point, durably. Raises
        `StorageFull`, `StorageFailed`."""
        with self._lock:
            self._status.check_usable()
            self._indexes.write_journal(1)
            state = self._present_state()
            if state == self._state:
                return
            try:
                self._save(state)
            except OSError as error:
                self._status.fail(error, "writing a checkpoint")


@contextlib.contextmanager
def _ignore_disk_full() -> Iterator[None]:
    """A full disk is no failure of what is done here: it is made up for before the next append."""
    try:
        yield
    except OSError as error:
        if not is_full(error):
            raise
