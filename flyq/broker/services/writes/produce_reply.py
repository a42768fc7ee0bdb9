"""Builds the reply to a produce request from the outcomes of its appends, waiting for them until the timeout (L6).

Release builds compile this module with mypyc; see CONTRIBUTING.md for the rules.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Any, Final, TypeAlias

from flyq.broker.services.context import LogContext
from flyq.broker.services.partition_errors import partition_error_fields
from flyq.broker.services.served_partitions import Appended
from flyq.broker.services.writes.batch_rewriter import AppendedWithTimes
from flyq.model.errors import FlyqError, RequestTimedOut
from flyq.model.ids import PartitionId
from flyq.model.messages.core import ProducePartition, ProduceResponse, ProduceResult
from flyq.model.request import Reply, StageTimer
from flyq.net.eager_future import EagerFuture
from flyq.net.shared_timer import SharedTimer
from flyq.replica.core.outputs import WriteOutcome
from flyq.replica.driver import PendingWrite

API: Final = "produce"
_TIMED_OUT: Final = "the records were not acknowledged within the request timeout; they may still be in the log"
Outcome: TypeAlias = "Appended | asyncio.Future[Any] | FlyqError"


class ProduceReplies:
    """Builds replies, and times out the requests that wait."""

    def __init__(self, context: LogContext) -> None:
        self._context = context
        self.timer: SharedTimer[_WaitingReply | SingleWrite] = SharedTimer(asyncio.get_running_loop(), _time_out)

    def reply(
        self,
        partitions: list[ProducePartition],
        outcomes: list[Outcome],
        payload_released: asyncio.Future[None] | None = None,
    ) -> Reply[ProduceResponse]:
        """Return the reply. A partition that is still pending gets `RequestTimedOut`: its outcome is unknown (L6)."""
        if len(outcomes) == 1:
            return Reply(ProduceResponse([self._result(partitions[0], outcomes[0])]), (), payload_released)
        return Reply(ProduceResponse(list(map(self._result, partitions, outcomes))), (), payload_released)

    def error_reply(
        self, partition: ProducePartition, error: FlyqError, payload_released: asyncio.Future[None] | None
    ) -> Reply[ProduceResponse]:
        """Count the error of a request's only partition, and return the reply."""
        self._context.metrics.item_error(API, error.code)
        return self.reply([partition], [error], payload_released)

    def reply_when_done(
        self,
        partitions: list[ProducePartition],
        outcomes: list[Outcome],
        pending: Sequence[asyncio.Future[Any]],
        timeout_ms: int,
        ack_stages: AckStages | None = None,
    ) -> asyncio.Future[Reply[ProduceResponse] | None]:
        """Return a future of the reply, which is set when all of `pending` are done or at the timeout."""
        timer = self.timer
        waiting = _WaitingReply(self, partitions, outcomes, len(pending), ack_stages, EagerFuture(loop=timer.loop))
        timer.add(waiting, timeout_ms / 1000)
        for future in pending:
            if isinstance(future, EagerFuture):
                future.set_listener(waiting.on_partition_done)
            else:
                future.add_done_callback(waiting.on_partition_done)
        return waiting.future

    def _result(self, produce_partition: ProducePartition, outcome: Outcome) -> ProduceResult:
        if isinstance(outcome, asyncio.Future):
            outcome = self._outcome_of(outcome)
        topic_id, partition = produce_partition.topic_id, produce_partition.partition
        if isinstance(outcome, FlyqError):
            fields = partition_error_fields(self._context, PartitionId(topic_id, partition), outcome)
            return ProduceResult(topic_id=topic_id, partition=partition, **fields)
        times = outcome.append_times if type(outcome) is AppendedWithTimes else []
        # Positional arguments, for speed. The first three are the error fields.
        return ProduceResult(
            0, "", None, topic_id, partition, outcome.base_offset, outcome.next_offset, [*outcome.offsets], times
        )

    def _outcome_of(self, future: asyncio.Future[Any]) -> Appended | FlyqError:
        """Return a future's result or `FlyqError`. Any other exception is raised and fails the whole request."""
        if not future.done() or future.cancelled():
            future.add_done_callback(retrieve_exception)
            error: BaseException | None = RequestTimedOut(_TIMED_OUT)
        else:
            error = future.exception()
        if error is None:
            appended: Appended = future.result()
            return appended
        if not isinstance(error, FlyqError):
            raise error
        self._context.metrics.item_error(API, error.code)
        return error


class SingleWrite(PendingWrite):
    """The only append of a request. Its future yields the request's reply, which saves a second future."""

    __slots__ = ("_partition", "_payload_released", "_replies", "_timeout_ms")

    def __init__(self, replies: ProduceReplies, partition: ProducePartition, timeout_ms: int) -> None:
        self.outcome = self.future = None
        self._replies = replies
        self._partition = partition
        self._timeout_ms = timeout_ms
        self._payload_released: asyncio.Future[None] | None = None  # set at the timeout

    def result(self, loop: asyncio.AbstractEventLoop) -> WriteOutcome | asyncio.Future[Any]:
        """Return or raise the outcome if it is known. Otherwise, start the timeout and return a future of the reply."""
        if self.outcome is not None:
            return super().result(loop)
        self.future = EagerFuture(loop=loop)
        self._replies.timer.add(self, self._timeout_ms / 1000)
        return self.future

    def complete(self, outcome: WriteOutcome) -> None:
        future, self.future = self.future, None
        if future is None:
            if self._payload_released is None:
                self.outcome = outcome
            elif not self._payload_released.done():
                self._payload_released.set_result(None)
            return
        del self._replies.timer.deadlines[self]
        if outcome.error is not None:
            self._refuse(future, outcome.error)
        elif not future.cancelled():
            # Positional arguments, for speed. The first three are the error fields.
            result = ProduceResult(
                0, "", None, self._partition.topic_id, self._partition.partition, outcome.base_offset,
                outcome.next_offset, [*outcome.offsets], [],
            )  # fmt: skip
            future.settle(Reply(ProduceResponse([result])))

    def time_out(self) -> None:
        future, self.future = self.future, None
        assert future is not None
        self._payload_released = future.get_loop().create_future()
        self._refuse(future, RequestTimedOut(_TIMED_OUT))

    def _refuse(self, future: EagerFuture[Any], error: FlyqError) -> None:
        if future.cancelled():
            return
        try:
            reply = self._replies.error_reply(self._partition, error, self._payload_released)
        except Exception as bug:  # the client must still get a response
            future.fail(bug)
        else:
            future.settle(reply)


class _WaitingReply:
    """A request with `remaining` appends whose outcome is unknown."""

    __slots__ = ("ack_stages", "future", "outcomes", "partitions", "payload_released", "remaining", "replies")

    def __init__(
        self,
        replies: ProduceReplies,
        partitions: list[ProducePartition],
        outcomes: list[Outcome],
        remaining: int,
        ack_stages: AckStages | None,
        future: EagerFuture[Reply[ProduceResponse] | None],
    ) -> None:
        self.replies = replies
        self.partitions = partitions
        self.outcomes = outcomes
        self.remaining = remaining
        self.ack_stages = ack_stages
        self.future = future
        self.payload_released: asyncio.Future[None] | None = None

    def on_partition_done(self, _: asyncio.Future[Any] | None = None) -> None:
        self.remaining -= 1
        if self.remaining:
            return
        if self.payload_released is not None:
            self.payload_released.set_result(None)
        else:
            del self.replies.timer.deadlines[self]
            self._respond()

    def time_out(self) -> None:
        self.payload_released = self.future.get_loop().create_future()
        self._respond()

    def _respond(self) -> None:
        if self.ack_stages is not None:
            self.ack_stages.acknowledged()
        if self.future.cancelled():
            return
        try:
            response = self.replies.reply(self.partitions, self.outcomes, self.payload_released)
        except Exception as error:  # a broker bug must not leave the client without a response
            self.future.fail(error)
        else:
            self.future.settle(response)


def _time_out(waiting: _WaitingReply | SingleWrite) -> None:
    waiting.time_out()


def retrieve_exception(future: asyncio.Future[Any]) -> None:
    """Retrieve the exception of an abandoned future, so that asyncio does not log it."""
    if not future.cancelled():
        future.exception()


class AckStages:
    """Times the `fsync` and `replicate` stages of a produce request, from its appends until `acknowledged`.

    `waiting` lists the partitions whose outcome is still unknown. Each stage is recorded only if the acknowledgement
    has to wait for it.
    """

    def __init__(self, stages: StageTimer, context: LogContext, waiting: Sequence[PartitionId], acks: int) -> None:
        self._stages = stages
        self._cancel_callbacks: list[Callable[[], None]] = []
        self._unflushed = 0
        image = context.image()
        states = [image.partition(partition_id) for partition_id in waiting]
        # A negative `acks` means acks=all.
        self._awaits_followers = acks < 0 and any(state is not None and len(state.replicas) > 1 for state in states)
        for partition_id in waiting:
            partition = context.partitions.get(partition_id)
            if partition.config.flush_policy == "group":
                self._unflushed += 1
                self._cancel_callbacks.append(
                    context.when_flushed(partition_id, partition.log_end_offset, self._flushed)
                )

    def _flushed(self) -> None:
        self._unflushed -= 1
        if not self._unflushed:
            self._stages.mark("fsync")

    def acknowledged(self) -> None:
        """Stop timing, because all outcomes are known or the request has timed out."""
        # An empty stage name discards the time since the previous mark.
        self._stages.mark("replicate" if self._awaits_followers else "")
        for cancel in self._cancel_callbacks:
            cancel()
