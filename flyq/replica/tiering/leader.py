"""Applies the planner's decisions to the leader of one tiered partition, for one leader epoch. No I/O.

It evicts and appends holes through the replication engine, whose outputs the caller must execute. Everything else is
returned as a command, an upload, a repair or an eviction to confirm. A command may be lost, delayed or
repeated (R6).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from functools import partial
from typing import NamedTuple, cast

from flyq.metadata.commands.remote_commands import (
    AddRemoteObject,
    OpenRemoteLog,
    RaiseRemoteStart,
    RemoteLogCommand,
    SkipRemoteOffsets,
)
from flyq.model.acks import ACKS_LEADER
from flyq.model.limits import MAX_HOLE_OFFSETS
from flyq.model.remote_log import Epochs, RemoteLog, RemoteObject
from flyq.records.builder import hole_batch
from flyq.records.header import parse_header
from flyq.records.object_format import EncodedObject
from flyq.remote import planner
from flyq.remote.eviction import Demand, Evictable, Eviction, Reason, StoreStatus, decide_eviction, evictable_records
from flyq.remote.planner import Tiers, UploadPlanner
from flyq.remote.upload import TooLittle, hole_object, read_object, rebuild_object
from flyq.replica.core.engine import ReplicationEngine
from flyq.replica.core.outputs import Now
from flyq.replica.core.replica import Replica
from flyq.storage.log.log import Log


class UploadJob(NamedTuple):
    """The next object of `remote`. Call `read` in a worker, and `too_little` on the event loop if it returns that."""

    remote: RemoteLog
    read: Callable[[], EncodedObject | TooLittle]
    too_little: Callable[[int, int], None] = lambda size, next_offset: None


class RepairJob(NamedTuple):
    """A lost object (U18). Call `read` in a worker. If it returns None, add `row` to `TieredLeader.not_rebuildable`."""

    prefix: str
    row: RemoteObject
    read: Callable[[], EncodedObject | None]


class TieredLeader:
    """`random_bits` returns that many random bits, which no other broker or process repeats.

    Attributes:
        low_disk_offset: The offset below which a low disk needs the records evicted, or 0.
        not_rebuildable: The lost objects for which this log has turned out to have other batches.
    """

    def __init__(self, engine: ReplicationEngine, replica: Replica, random_bits: Callable[[int], int]) -> None:
        self._engine = engine
        self._replica = replica
        self._role = replica.leader
        self._log = cast(Log, replica.store.log)
        self._random_bits = random_bits
        self._prefix = ""
        self._uploads = UploadPlanner()
        self._has_repeated_markers = False
        self._holes_from: int | None = None
        self._skipped_to = 0
        """The `end` for which only the eviction remains of U12."""
        self._evicted_to = 0
        """The log gets this start a little later."""
        self.low_disk_offset = 0
        self.not_rebuildable: set[RemoteObject] = set()

    @property
    def is_current(self) -> bool:
        """Whether this broker still leads in the same epoch, and the remote log that it has used is not retired."""
        if self._prefix and ((remote := self.remote) is None or remote.prefix != self._prefix):
            return False
        return self._replica.role is self._role and self._engine.replicas.get(self._replica.id) is self._replica

    @property
    def remote(self) -> RemoteLog | None:
        """The applied remote log."""
        return self._engine.shared.image.remote_log(self._replica.id)

    @property
    def _is_active(self) -> bool:
        # Until the log has the topic's latest settings, it may delete by the old ones, or not be tiered any more.
        return self.is_current and self._role.serving and self._replica.configured and self._log.config.tiered

    @property
    def _local_start(self) -> int:
        return max(self._log.log_start_offset, self._evicted_to)

    def advance(self, now: Now, disk_low: bool) -> OpenRemoteLog | RemoteLogCommand | None:
        """Let the local start follow deletions, and return the command to propose, if any.

        Raises the errors of `Leader.admit`.
        """
        log, remote = self._log, self.remote
        if not self._is_active:
            return None
        if remote is None:
            return self._opening()
        self._prefix = remote.prefix
        if (start := log.log_start_offset) > remote.end:
            if 0 < log.log_start_advanced_in_epoch < remote.opened_in_epoch:  # a deletion that the opening missed (U2)
                return self.deletion(remote, start)
            missing = RemoteObject(remote.end, start, now.wall_ms, now.wall_ms, 0, 0, 0)  # rows were lost (M17)
            return AddRemoteObject(*self._fence(remote), missing)
        if planner.would_reuse_offsets(log, remote):
            return self._skip_uploaded_offsets(remote, now)
        self._move_start(remote.start, now)
        start = planner.retention_start(self._tiers(remote, now, disk_low))
        return self.deletion(remote, start) if start > remote.start else None

    def next_eviction(self, now: Now, disk_low: bool, store: StoreStatus, lost: Collection[RemoteObject]) -> Eviction:
        """See `decide_eviction`."""
        log, remote = self._log, self.remote
        if not self._is_active or remote is None:
            return Eviction(Reason.NOT_DUE)
        tiers = self._tiers(remote, now, disk_low)
        if not planner.would_reuse_offsets(log, remote):
            is_uploading = self._uploads.next_upload(tiers) is not None
            demand = Demand(self._local_start, is_uploading, self.low_disk_offset)
        elif self._skipped_to == remote.end:
            demand = Demand(self._local_start, records_end=self._records_end(remote))
        else:
            return Eviction(Reason.NOT_DUE)
        return decide_eviction(tiers, demand, store, lost)

    def evict(self, confirmed: Eviction, due: Eviction, now: Now) -> None:
        """Apply as much of a confirmed eviction as `due`, the current result of `next_eviction`, allows."""
        if due.prefix == confirmed.prefix:  # without an eviction, `due` has no prefix
            self._move_start(min(due.offset, confirmed.offset), now)

    def evictable(self, now: Now, lost: Collection[RemoteObject]) -> Iterable[Evictable]:
        """Return the records that a low disk could give up."""
        remote = self.remote
        if not self._is_active or remote is None or planner.would_reuse_offsets(self._log, remote):
            return ()
        tiers = self._tiers(remote, now, disk_low=True)
        me, replicas = self._engine.shared.me, self._role.state.replicas
        return evictable_records(tiers, self._local_start, lost, self._replica.id, me, replicas)

    def next_repair(self, lost: Collection[RemoteObject]) -> RepairJob | None:
        """U18: return the oldest lost object that can be uploaded again now."""
        log, remote = self._log, self.remote
        if not self._is_active or remote is None:
            return None
        row = min((row for row in lost if self._can_rebuild(remote, row)), default=None)
        if row is None or row.end > log.last_stable_offset:
            return None
        return RepairJob(remote.prefix, row, partial(rebuild_object, log, remote, row))

    def blocking_object(self, lost: Collection[RemoteObject]) -> RemoteObject | None:
        """U18: return the oldest lost object that cannot be uploaded again, and that no eviction will pass."""
        remote = self.remote
        if not self._is_active or remote is None:
            return None
        start = max(self._local_start, remote.start)
        local = (row for row in lost if row.end > start and row.base < self._records_end(remote))
        return min((row for row in local if not self._can_rebuild(remote, row)), default=None)

    def _records_end(self, remote: RemoteLog) -> int:
        """Return the end of the log, without the holes of an unfinished U12."""
        if self._holes_from is not None and planner.would_reuse_offsets(self._log, remote):
            return self._holes_from
        return self._log.log_end_offset

    def _can_rebuild(self, remote: RemoteLog, row: RemoteObject) -> bool:
        if remote.transactional and planner.would_reuse_offsets(self._log, remote):
            return False  # the log may have lost markers, and then decided their transactions differently (U12)
        return row.end > max(self._local_start, remote.start) and row not in self.not_rebuildable

    def deletion(self, remote: RemoteLog, start: int) -> RaiseRemoteStart:
        return RaiseRemoteStart(*self._fence(remote), start, self._epoch_before(start))

    def next_upload(self, now: Now, disk_low: bool, sending: Sequence[AddRemoteObject] = ()) -> UploadJob | None:
        """Return the upload that is due after those in `sending`, which are not recorded yet."""
        log, remote = self._log, self.remote
        if not self._is_active or remote is None or log.log_start_offset > remote.end:
            return None
        if (end := planner.stale_tail_end(log, remote)) > remote.end:
            return None if sending else UploadJob(remote, partial(hole_object, remote, end))
        if planner.would_reuse_offsets(log, remote) or (sending and not self.can_record(sending[0])):
            return None
        for command in sending:
            remote = remote.with_object(RemoteObject(*command.row), command.epochs, False, command.unmarked)
        tiers = self._tiers(remote, now, disk_low)
        upload = self._uploads.next_upload(tiers)
        if upload is None or planner.retention_start(tiers) > remote.end:
            return None
        return UploadJob(remote, partial(read_object, log, upload), partial(self._uploads.found_too_little, upload))

    def addition(self, remote: RemoteLog, encoded: EncodedObject, now: Now) -> AddRemoteObject:
        """Name an object, and return the command to propose once it is durable (U5)."""
        sizes = encoded.size, encoded.index_size
        row = RemoteObject(
            remote.end, encoded.next_offset, encoded.max_timestamp, now.wall_ms, *sizes, self._random_bits(63)
        )
        return AddRemoteObject(*self._fence(remote), row, encoded.epochs, encoded.transactional, encoded.unmarked)

    def can_record(self, command: AddRemoteObject) -> bool:
        """Whether the object continues the applied remote log (U5)."""
        remote = self.remote
        return (
            self.is_current and remote is not None and (remote.prefix, remote.end) == (command.prefix, command.row[0])
        )

    def backlog_bytes(self, now: Now) -> int:
        """Return about how many bytes are not uploaded."""
        remote = self.remote
        return self._log.size_bytes if remote is None else self._uploads.backlog_bytes(self._tiers(remote, now, False))

    def _fence(self, remote: RemoteLog) -> tuple[int, int, int, str]:
        """Return the first fields of a `RemoteLogCommand`."""
        return *self._replica.id, self._role.leader_epoch, remote.prefix

    def _epoch_before(self, start: int) -> Epochs:
        return tuple(entry for entry in self._log.leader_epochs.entries if entry.start < start)[-1:]

    def _tiers(self, remote: RemoteLog, now: Now, disk_low: bool) -> Tiers:
        log = self._log
        return Tiers(
            remote, log.config, log.segments, log.last_stable_offset, log.high_watermark, disk_low, now.wall_ms
        )

    def _opening(self) -> OpenRemoteLog | None:
        """U2. A follower can have applied a deletion that this log missed, and would otherwise seem to have evicted."""
        role, log = self._role, self._log
        followers = [progress for broker, progress in role.pusher.followers.items() if broker in role.state.isr]
        if self._replica.store.busy is not None or any(progress.log_start < 0 for progress in followers):
            return None
        start = min(max([log.log_start_offset, *(progress.log_start for progress in followers)]), log.log_end_offset)
        random_id, index = f"{self._random_bits(64):016x}", self._engine.shared.image.index
        return OpenRemoteLog(*self._replica.id, role.leader_epoch, random_id, start, index, self._epoch_before(start))

    def _skip_uploaded_offsets(self, remote: RemoteLog, now: Now) -> SkipRemoteOffsets | None:
        """Take the next step of U12. The eviction comes last, because a later leader repeats the steps until then."""
        log, role = self._log, self._role
        if planner.stale_tail_end(log, remote) > remote.end or role.produce_queue.waiting or role.markers.unwritten:
            return None  # `next_upload` covers a stale tail
        if remote.skipped_to < remote.end:
            return SkipRemoteOffsets(*self._fence(remote), remote.end)
        if (missing := remote.end - log.log_end_offset) > 0:
            if self._holes_from is None:
                self._holes_from = log.log_end_offset
            hole = hole_batch(0, min(missing, MAX_HOLE_OFFSETS) - 1, 0)
            self._engine.produce(self._replica.id, None, memoryview(hole), [(0, parse_header(hole))], ACKS_LEADER, now)
        elif remote.unmarked and not self._has_repeated_markers:
            self._has_repeated_markers = True
            for transaction in remote.unmarked:
                role.markers.repeat(*transaction)
            self._engine.require_replica(self._replica.id).append_queued(now)
        elif log.high_watermark == log.log_end_offset:
            self._skipped_to = remote.end
        return None

    def _move_start(self, offset: int, now: Now) -> None:
        """Also repeat an earlier move, which may have failed on a full disk."""
        self._evicted_to = max(self._evicted_to, min(offset, self._log.high_watermark))  # which can be behind (C2)
        if self._evicted_to > self._log.log_start_offset:
            self._engine.leader(self._replica.id).move_start(self._evicted_to, now)
