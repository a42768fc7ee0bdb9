"""Execute one replication step on a log. Calls block and must run in a worker, in order per partition."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, Protocol

from flyq.model.errors import FlyqError, OffsetOutOfRange, StorageFull
from flyq.model.ids import PartitionId
from flyq.model.topic_config import TopicConfig
from flyq.replica.core.outputs import (
    ApplyConfig,
    BeginEpoch,
    FlushAll,
    ForgetEpochs,
    MarkDamaged,
    MarkUnflushed,
    MoveStart,
    Prepare,
    ReadAhead,
    Reset,
    Roll,
    SetAside,
    Step,
    Swap,
    Sync,
    Truncate,
)
from flyq.storage.files.identity import PartitionIdentity
from flyq.storage.flush_policy import is_marked_unflushed
from flyq.storage.log.log import Log


class MarkerStore(Protocol):
    """What the steps need of `storage.manager.LogManager`."""

    def mark_unflushed(self, partitions: Iterable[PartitionId]) -> None: ...
    def unmark_unflushed(self, partitions: Iterable[PartitionId]) -> None: ...
    def mark_damaged(self, partitions: Iterable[PartitionId]) -> None: ...
    def set_aside(self, partition: PartitionId) -> str | None: ...
    def create(self, identity: PartitionIdentity, config: TopicConfig) -> Log: ...


def perform(log: Log, marks: MarkerStore, step: Step, wall_ms: int) -> Any:
    """Do `step`; returns its result, or the `FlyqError` that stopped it."""
    try:
        return _DO[type(step)](log, marks, step, wall_ms)
    except FlyqError as error:
        return error


def _read_ahead(log: Log, marks: MarkerStore, step: Any, wall_ms: int) -> tuple[Any, Any]:
    """F6: with batches from the log's start on goes what was known of producers before the first of them, wherever the
    read was to begin: the batch that holds the start may hold that offset, too."""
    found = log.read(step.offset, step.max_bytes, log.log_end_offset)
    if found is None or not 0 < found.start_offset <= log.log_start_offset:
        return found, None
    return found, log.producer_rows(found.start_offset)


def _truncate(log: Log, marks: MarkerStore, step: Any, wall_ms: int) -> None:
    """F5. The machine asks for no cut below the high watermark; when a batch seems to lie across it, a damaged header
    lies: then this is S5's business, and the process need not end (I8)."""
    try:
        log.truncate_to(step.offset)
    except OffsetOutOfRange:
        for _ in log.stream_from_offset(log.log_start_offset):
            pass  # raises CorruptLog where it is damaged
        raise


def _reset(log: Log, marks: MarkerStore, step: Any, wall_ms: int) -> None:
    log.reset_to(
        step.offset,
        previous_epoch=step.previous_epoch,
        learned_in=step.learned_in,
        horizon=step.horizon,
        restarted_for=(step.learned_in, step.generation),
        producers=step.producers,
    )


def _move_start(log: Log, marks: MarkerStore, step: Any, wall_ms: int) -> int:
    log.advance_log_start(step.offset, step.learned_in)
    return log.delete_segments(log.deletable_segments()).count


def _roll(log: Log, marks: MarkerStore, step: Any, wall_ms: int) -> int:
    """A follower may roll after the leader has moved the log start past its active segment."""
    log.roll()
    return log.delete_segments(log.deletable_segments()).count


def _swap(log: Log, marks: MarkerStore, step: Any, wall_ms: int) -> bool:
    """S8. A full disk has changed nothing; the next pass tries again."""
    try:
        return log.swap(step.prepared)
    except StorageFull:
        return False


def _apply_config(log: Log, marks: MarkerStore, step: Any, wall_ms: int) -> int:
    """B3: listed before anything counts that is not flushed; struck only when all is, and the policy is `group`."""
    before, after = is_marked_unflushed(log.config.flush_policy), is_marked_unflushed(step.config.flush_policy)
    if after and not before:
        marks.mark_unflushed([log.identity.partition_id])
    log.apply_config(step.config)
    log.renew_active()
    end = log.sync()
    if before and not after:
        marks.unmark_unflushed([log.identity.partition_id])
    return end


def _set_aside(log: Log, marks: MarkerStore, step: Any, wall_ms: int) -> Log:
    """F5, S5. A crash between the two leaves a partition that was never here; after a full disk it is done again."""
    identity, config = log.identity, log.config
    marks.set_aside(identity.partition_id)
    return marks.create(identity, config)


_DO: dict[type[Step], Callable[[Log, MarkerStore, Any, int], Any]] = {
    Sync: lambda log, marks, step, wall_ms: log.sync(),
    FlushAll: lambda log, marks, step, wall_ms: log.sync(),
    ReadAhead: _read_ahead,
    MarkUnflushed: lambda log, marks, step, wall_ms: marks.mark_unflushed([log.identity.partition_id]),
    MarkDamaged: lambda log, marks, step, wall_ms: marks.mark_damaged([log.identity.partition_id]),
    Roll: _roll,
    Prepare: lambda log, marks, step, wall_ms: log.prepare_append(step.size, wall_ms),
    BeginEpoch: lambda log, marks, step, wall_ms: log.begin_epoch(step.epoch, step.start),
    ForgetEpochs: lambda log, marks, step, wall_ms: log.forget_unused_epochs(),
    Truncate: _truncate,
    Reset: _reset,
    MoveStart: _move_start,
    Swap: _swap,
    ApplyConfig: _apply_config,
    SetAside: _set_aside,
}
