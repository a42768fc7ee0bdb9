"""Finds where the records that a consumer has read diverge from a log that has lost records (C3). No I/O."""

from __future__ import annotations

from flyq.broker.services.served_partitions import ServedPartition
from flyq.metadata.image.image import PartitionState
from flyq.model.errors import LogTruncated, OffsetOutOfRange
from flyq.model.restored_epochs import comparable_epoch


def divergence(state: PartitionState, partition: ServedPartition, offset: int, epoch: int) -> int | None:
    """Return the first lost offset, if a consumer at `offset` has read records that the log has lost, or else None.

    The consumer's records are from leader epoch `epoch` or earlier; -1 means unknown. Raises a retriable error if
    this broker cannot confirm that it is the leader.
    """
    # `recovery_epoch` is the leader epoch of the last unclean recovery, or negative if there was none.
    if state.recovery_epoch < 0 or epoch > state.leader_epoch:
        return None
    # An `epoch` below `recovery_epoch` shows that the consumer's records predate the recovery. For any other `epoch`,
    # assume that they predate it only if the consumer is past the log end and no operator has acknowledged the loss.
    if not 0 <= epoch < state.recovery_epoch:
        if not state.data_loss_possible or offset <= partition.log_end_offset:
            return None
        epoch = state.recovery_epoch - 1
    _, end = partition.end_of_epoch(comparable_epoch(epoch, state.leader_epoch))
    end = max(end, partition.log_start_offset)
    if offset <= end:
        return None
    # Called for its check: it raises unless this broker can confirm that it is the leader.
    partition.latest_offset()
    return end


def check_position(state: PartitionState, partition: ServedPartition, offset: int, epoch: int) -> None:
    """Raise `LogTruncated` if `divergence` finds a loss, or `OffsetOutOfRange` if `offset` is also past the log end."""
    resume = divergence(state, partition, offset, epoch)
    if resume is not None:
        raise (OffsetOutOfRange if offset > partition.log_end_offset else LogTruncated)(
            f"the log was truncated: the records at offsets {resume} to {offset - 1} were lost",
            {
                "start": partition.log_start_offset,
                "end": partition.high_watermark,
                "divergence": resume,
                "leader_epoch": state.leader_epoch,
            },
        )
