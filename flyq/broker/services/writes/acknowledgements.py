"""Describes and counts the failures of writes, and times the stages that follow the appends of a sampled request.

Release builds compile this module with mypyc; see CONTRIBUTING.md for the rules.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from flyq.broker.services.context import LogContext
from flyq.broker.services.partition_errors import client_partition_error
from flyq.broker.write_request import API, WaitingRequests, WriteRequest
from flyq.model.acks import ACKS_ALL
from flyq.model.errors import FlyqError
from flyq.model.ids import PartitionId
from flyq.model.request import StageTimer


class Acknowledgements(WaitingRequests):
    def __init__(self, context: LogContext) -> None:
        super().__init__()
        self._context = context

    def count_error(self, error: FlyqError) -> None:
        self._context.metrics.item_error(API, error.code)

    def error_for_client(self, partition: PartitionId, error: FlyqError) -> FlyqError:
        return client_partition_error(self._context, partition, error)

    def start_timing(self, request: WriteRequest, stages: StageTimer) -> Callable[[], None] | None:
        """A request with a queued append, which runs later, is not timed."""
        if any(write.queued is not None for write in request.writes):
            return None
        stages.mark("append")
        waiting = [write.id for write in request.writes if write.waiting_request is not None]
        if not (waiting and request.acks):
            return None
        return AckStages(stages, self._context, waiting, request.acks).acknowledged


class AckStages:
    """Times the `fsync` and `replicate` stages of a produce request, from its appends until `acknowledged`.

    `waiting` lists the partitions whose outcome is still unknown. Each stage is recorded only if the acknowledgement
    has to wait for it. Without followers to wait for, the acknowledgement itself ends `fsync`. The next flush may be
    too early for that, because a request that waits for an append round is not in the log yet (L15).
    """

    def __init__(self, stages: StageTimer, context: LogContext, waiting: Sequence[PartitionId], acks: int) -> None:
        self._stages = stages
        self._cancel_callbacks: list[Callable[[], None]] = []
        self._unflushed = 0
        image = context.image()
        states = [image.partition(partition_id) for partition_id in waiting]
        is_replicated = any(state is not None and len(state.replicas) > 1 for state in states)
        self._awaits_followers = acks == ACKS_ALL and is_replicated
        for partition_id in waiting:
            partition = context.partitions.get(partition_id)
            if partition.config.flush_policy == "group":
                self._unflushed += 1
                if self._awaits_followers:
                    end = partition.log_end_offset
                    self._cancel_callbacks.append(context.when_flushed(partition_id, end, self._flushed))

    def _flushed(self) -> None:
        self._unflushed -= 1
        if not self._unflushed:
            self._stages.mark("fsync")

    def acknowledged(self) -> None:
        """Stop timing, because all outcomes are known or the request has timed out."""
        if self._awaits_followers:
            self._stages.mark("replicate")
        else:
            self._stages.mark("fsync" if self._unflushed else "")  # an empty name discards the time
        for cancel in self._cancel_callbacks:
            cancel()
