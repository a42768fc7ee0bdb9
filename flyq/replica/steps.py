"""Execute one disk operation (step) on a log. Calls block and must run in a worker, in order per partition."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, Protocol

from flyq.model.errors import FlyqError, OffsetOutOfRange, StorageFull
from flyq.model.ids import PartitionId
from flyq.model.settings.topic_config import TopicConfig
from flyq.records.header import BatchHeader, parse_header
from flyq.records.markers import is_marker
from flyq.replica.core.messages import NONE
from flyq.replica.core.steps import (
    ApplyConfig,
    BeginEpoch,
    CompareBatch,
    FlushAll,
    ForgetEpochs,
    MarkDamaged,
    MarkUnflushed,
    MoveStart,
    NarrowReport,
    Prepare,
    ReadAhead,
    ReleaseReserve,
    Reset,
    Roll,
    SetAside,
    Step,
    Swap,
    Sync,
    Truncate,
)
from flyq.storage.files.identity import PartitionIdentity
from flyq.storage.flush_policy import needs_unflushed_marker
from flyq.storage.log.log import Log


class MarkerStore(Protocol):
    """The methods of `storage.manager.LogManager` that steps use."""

    def mark_unflushed(self, partitions: Iterable[PartitionId]) -> None: ...
    def unmark_unflushed(self, partitions: Iterable[PartitionId]) -> None: ...
    def mark_damaged(self, partitions: Iterable[PartitionId]) -> None: ...
    def set_aside(self, partition: PartitionId, report_from: int | None = None) -> str | None: ...
    def narrow_report(self, partition: PartitionId, offset: int) -> None: ...
    def keep_tail(self, log: Log, offset: int) -> None: ...
    def create(self, identity: PartitionIdentity, config: TopicConfig) -> Log: ...


def perform(log: Log, markers: MarkerStore, step: Step, wall_ms: int) -> Any:
    """Execute `step` and return its result, or the `FlyqError` that it raised."""
    try:
        return _HANDLERS[type(step)](log, markers, step, wall_ms)
    except FlyqError as error:
        return error


def _read_ahead(log: Log, markers: MarkerStore, step: Any, wall_ms: int) -> tuple[Any, Any]:
    """Read batches to send to a follower. Return them and a producer state, which may be None.

    If the batches begin at a nonzero log start offset, the follower also needs the producer state as of that point
    (F6). The first batch may begin before the requested offset, so its base offset is what is compared with the log
    start offset.
    """
    batches = log.read(step.offset, step.max_bytes, log.log_end_offset)
    if batches is None or not 0 < batches.start_offset <= log.log_start_offset:
        return batches, None
    return batches, log.producer_rows(batches.start_offset)


def _truncate(log: Log, markers: MarkerStore, step: Any, wall_ms: int) -> None:
    """Truncate the log (F5).

    The follower never requests a truncation below the high watermark. If the log still refuses one, the cause may be a
    corrupt header that makes a batch seem to span the high watermark. The whole log is then verified to find out,
    because corruption only marks the replica as damaged (S5), whereas a real attempt to truncate committed records
    stops the broker (I8).
    """
    if step.keep:
        markers.keep_tail(log, step.offset)
    try:
        log.truncate_to(step.offset)
    except OffsetOutOfRange:
        for _ in log.stream_from_offset(log.log_start_offset):
            pass  # raises CorruptLog if the log is damaged
        raise


def _compare_batch(log: Log, markers: MarkerStore, step: Any, wall_ms: int) -> bool:
    return batch_differs(log, step.header)


def batch_differs(log: Log, pushed: BatchHeader) -> bool:
    """Return whether the local batch differs from the leader's in a way that compaction cannot explain (F9)."""
    local = parse_header(next(log.stream_from_offset(max(pushed.base_offset, log.log_start_offset), chunk_bytes=1)))
    if any(header.record_count <= header.last_offset_delta and not is_marker(header) for header in (local, pushed)):
        return False  # compaction has removed records
    if local.attributes != pushed.attributes:  # compaction clears the transactional flag
        return (local.base_offset, local.base_timestamp) != (pushed.base_offset, pushed.base_timestamp)
    return bool(local != pushed)


def _reset(log: Log, markers: MarkerStore, step: Any, wall_ms: int) -> None:
    """Discard the log and restart it empty at `step.offset` (F6).

    `leader_epoch` is the current leader epoch, and `horizon` the offset below which the leader may have removed
    tombstones. `reset_epoch_and_generation` saves the leader's epoch and compaction generation, so that the reset is
    not repeated.
    """
    log.reset_to(
        step.offset,
        previous_epoch=step.previous_epoch,
        leader_epoch=step.leader_epoch,
        horizon=step.horizon,
        reset_epoch_and_generation=(step.leader_epoch, step.generation),
        producers=step.producers,
    )


def _move_start(log: Log, markers: MarkerStore, step: Any, wall_ms: int) -> int:
    """Advance the log start offset and return the number of segments deleted."""
    if step.fingerprint != NONE and step.fingerprint != log.fingerprint_for_start(step.offset):
        return 0
    log.advance_log_start(step.offset, step.leader_epoch)
    return log.delete_segments(log.deletable_segments()).count


def _roll(log: Log, markers: MarkerStore, step: Any, wall_ms: int) -> int:
    """Roll, then delete segments: a follower's log start offset may already be past its active segment."""
    log.roll()
    return log.delete_segments(log.deletable_segments()).count


def _swap(log: Log, markers: MarkerStore, step: Any, wall_ms: int) -> bool:
    """Swap in a compacted segment (S8). On a full disk nothing changes, and the next compaction retries."""
    try:
        return log.swap(step.prepared)
    except StorageFull:
        return False


def _apply_config(log: Log, markers: MarkerStore, step: Any, wall_ms: int) -> int:
    """Apply a topic configuration and flush the log.

    The partition is added to the `unflushed` marker file before unflushed records can be acknowledged. It is taken out
    of that file only once the log is flushed and flush.policy is `group` (B3).
    """
    before, after = needs_unflushed_marker(log.config.flush_policy), needs_unflushed_marker(step.config.flush_policy)
    if after and not before:
        markers.mark_unflushed([log.identity.partition_id])
    log.apply_config(step.config)
    log.apply_index_strategy_to_active_segment()
    end = log.sync()
    if before and not after:
        markers.unmark_unflushed([log.identity.partition_id])
    return end


def _set_aside(log: Log, markers: MarkerStore, step: Any, wall_ms: int) -> Log:
    """Move the log to `set-aside/` and create an empty one (F5, S5).

    After a crash between the move and the creation, the broker starts as if it had never had this replica. On a full
    disk the step is retried.
    """
    identity, config = log.identity, log.config
    markers.set_aside(identity.partition_id, step.report_from)
    return markers.create(identity, config)


_HANDLERS: dict[type[Step], Callable[[Log, MarkerStore, Any, int], Any]] = {
    Sync: lambda log, markers, step, wall_ms: log.sync(),
    FlushAll: lambda log, markers, step, wall_ms: log.sync(),
    ReadAhead: _read_ahead,
    MarkUnflushed: lambda log, markers, step, wall_ms: markers.mark_unflushed([log.identity.partition_id]),
    MarkDamaged: lambda log, markers, step, wall_ms: markers.mark_damaged([log.identity.partition_id]),
    ReleaseReserve: lambda log, markers, step, wall_ms: None,  # `StepRunner` releases the disk reserve itself
    Roll: _roll,
    Prepare: lambda log, markers, step, wall_ms: log.prepare_append(step.size, wall_ms),
    BeginEpoch: lambda log, markers, step, wall_ms: log.begin_epoch(step.epoch, step.start),
    ForgetEpochs: lambda log, markers, step, wall_ms: log.forget_unused_epochs(),
    Truncate: _truncate,
    CompareBatch: _compare_batch,
    Reset: _reset,
    MoveStart: _move_start,
    Swap: _swap,
    ApplyConfig: _apply_config,
    SetAside: _set_aside,
    NarrowReport: lambda log, markers, step, wall_ms: markers.narrow_report(log.identity.partition_id, step.offset),
}
