"""A produce request of any protocol, from its appends until their outcomes are known or its timeout expires (L6).

Protocol adapters and the services share these classes, so they lead to no handler.

Release builds compile this module with mypyc; see CONTRIBUTING.md for the rules.
"""

from __future__ import annotations

import asyncio
from abc import abstractmethod
from collections.abc import Callable, Sequence
from typing import Any, Final, Protocol

from flyq.model.errors import FlyqError, RequestTimedOut
from flyq.model.ids import PartitionId
from flyq.model.messages.core import ProducePartition, ProduceRequest
from flyq.model.request import Peer, StageTimer
from flyq.net.pending import PendingResult
from flyq.net.shared_timer import SharedTimer
from flyq.replica.core.outputs import WriteOutcome
from flyq.replica.driver import OutcomeReceiver

API: Final = "produce"
_TIMED_OUT: Final = "the records were not acknowledged within the request timeout; they may still be in the log"


class WrittenPartition(Protocol):
    """What a response may say about a partition."""

    @property
    def log_start_offset(self) -> int: ...


class Write(OutcomeReceiver):
    """One partition's batches in a request, and what became of them.

    See `ProducePartition` for `leader_epoch` and `resume`, and `ProduceResult` for the offsets and times.

    Attributes:
        served: The partition, once it is known to be led by this broker.
        error: Why the write has failed, until the request has responded. A write that has an error before its request
            is submitted is not appended.
        has_outcome: Whether the partition has reported the offsets or an error.
        queued: The future of a write that could not be appended at once.
        waiting_request: The request, while the outcome is unknown.
    """

    def __init__(self, topic_id: int, partition: int, data: memoryview, leader_epoch: int, resume: bool) -> None:
        self.topic_id = topic_id
        self.partition = partition
        self.data = data
        self.leader_epoch = leader_epoch
        self.resume = resume
        self.served: WrittenPartition | None = None
        self.base_offset = -1
        self.next_offset = -1
        self.offsets: Sequence[int] = ()
        self.append_times: Sequence[int] = ()
        self.error: BaseException | None = None
        self.has_outcome = False
        self.queued: asyncio.Future[Any] | None = None
        self.waiting_request: WriteRequest | None = None

    @property
    def id(self) -> PartitionId:
        return PartitionId(self.topic_id, self.partition)

    def complete(self, outcome: WriteOutcome) -> None:
        self.base_offset = outcome.base_offset
        self.next_offset = outcome.next_offset
        self.offsets = outcome.offsets
        self._end(outcome.error)

    def on_queued_done(self, done: asyncio.Future[Any]) -> None:
        """Like `complete`, for a queued write. The future's result is an `Appended`, which may also have times."""
        self.queued = None
        error = RequestTimedOut(_TIMED_OUT) if done.cancelled() else done.exception()
        if error is None:
            appended = done.result()
            self.base_offset = appended.base_offset
            self.next_offset = appended.next_offset
            self.offsets = appended.offsets
            self.append_times = getattr(appended, "append_times", ())
        self._end(error)

    def _end(self, error: BaseException | None) -> None:
        self.has_outcome = True
        request, self.waiting_request = self.waiting_request, None
        if request is None:  # the handler is still submitting this write
            self.error = error
        else:
            request.on_outcome(self, error)


class WriteRequest(PendingResult):
    """The writes of one request. A protocol's subclass defines `response`, which becomes the result.

    See `ProduceRequest` for the options. With acks=0, there is no timeout: the result only says that the batches are no
    longer in use. Otherwise, they may be in use after a timeout, until `payload_released` completes (I18).
    """

    def __init__(self, peer: Peer, acks: int, timeout_ms: int, magic: int, stages: StageTimer | None) -> None:
        super().__init__()
        self.peer = peer
        self.acks = acks
        self.timeout_ms = timeout_ms
        self.magic = magic
        self.stages = stages
        self.transactional_id: bytes | None = None
        self.add_partitions = False
        self.writes: list[Write] = []
        self.payload_released: asyncio.Future[Any] | None = None
        self._unknown_outcomes = 0
        self._is_submitted = False
        self._waiting: WaitingRequests | None = None
        self._end_timing: Callable[[], None] | None = None

    @property
    def partitions(self) -> list[Write]:
        """The writes, under the name that a message gives its items."""
        return self.writes

    @abstractmethod
    def response(self) -> Any:
        """Return the protocol's response. Each write has its offsets or its `error`."""

    def message(self) -> ProduceRequest:
        """Describe the writes that have no error."""
        partitions = [
            ProducePartition(write.topic_id, write.partition, len(write.data), write.leader_epoch, write.resume)
            for write in self.writes
            if write.error is None
        ]
        return ProduceRequest(
            partitions, self.acks, self.timeout_ms, self.magic, self.transactional_id, self.add_partitions
        )

    def refusal(self, error: FlyqError) -> Any:
        """Return the response to a request that was refused as a whole, instead of being submitted."""
        for write in self.writes:
            write.error = error
        try:
            return self.response()
        finally:
            self._clear_errors()

    def wait_for(self, write: Write, queued: asyncio.Future[Any] | None, waiting: WaitingRequests) -> None:
        """Wait for a write's outcome, which comes from `queued` or else from its partition."""
        self._waiting = waiting
        self._unknown_outcomes += 1
        write.waiting_request = self
        write.queued = queued
        if queued is not None:
            queued.add_done_callback(write.on_queued_done)

    def submitted(self, waiting: WaitingRequests) -> None:
        """Respond, now or once the outcomes are known. Call this after the last append has started."""
        self._is_submitted = True
        if self.stages is not None:
            self._end_timing = waiting.start_timing(self, self.stages)
        if not self._unknown_outcomes:
            self._respond(waiting)
        elif self.acks:
            waiting.timer.add(self, self.timeout_ms / 1000)

    def on_outcome(self, write: Write, error: BaseException | None) -> None:
        """Record the outcome of a write that was passed to `wait_for`, and respond if it was the last."""
        waiting = self._waiting
        assert waiting is not None
        self._unknown_outcomes -= 1
        if self.payload_released is not None:  # the request has timed out, and has responded
            if not self._unknown_outcomes:
                self.payload_released.set_result(None)
            return
        write.error = error
        if error is not None and self.acks and isinstance(error, FlyqError):
            waiting.count_error(error)
        if self._is_submitted and not self._unknown_outcomes:
            if self.acks:
                waiting.timer.cancel(self)
            self._respond(waiting)

    def time_out(self) -> None:
        """Respond although some outcomes are unknown."""
        waiting = self._waiting
        assert waiting is not None
        self.payload_released = asyncio.get_running_loop().create_future()
        for write in self.writes:
            if write.waiting_request is not None:
                error = RequestTimedOut(_TIMED_OUT)
                write.error = error
                waiting.count_error(error)
        self._respond(waiting)

    def _respond(self, waiting: WaitingRequests) -> None:
        if self._end_timing is not None:
            self._end_timing()
        result = self._response_or_error(waiting)
        self._clear_errors()
        self.settle(result)

    def _clear_errors(self) -> None:
        """An error's traceback refers back to the write, and so would keep the batches in memory."""
        for write in self.writes:
            write.error = None

    def _response_or_error(self, waiting: WaitingRequests) -> Any:
        try:
            for write in self.writes:
                if write.error is not None and self.acks:
                    if not isinstance(write.error, FlyqError):
                        raise write.error
                    write.error = waiting.error_for_client(write.id, write.error)
            return self.response()
        except Exception as error:  # even after a broker bug, the client needs a response
            if isinstance(error, FlyqError):
                return error.with_traceback(None)  # it would lead back to the error, through the callers' frames
            return error


class WaitingRequests:
    """Times out the requests that wait for outcomes. The services implement the methods."""

    def __init__(self) -> None:
        self.timer: SharedTimer[WriteRequest] = SharedTimer(asyncio.get_running_loop(), _time_out)

    @abstractmethod
    def count_error(self, error: FlyqError) -> None:
        """Count a failed write in the metrics."""

    @abstractmethod
    def error_for_client(self, partition: PartitionId, error: FlyqError) -> FlyqError:
        """Return the error to report for a failed write. For example, `NotLeader` gains the name of the leader."""

    @abstractmethod
    def start_timing(self, request: WriteRequest, stages: StageTimer) -> Callable[[], None] | None:
        """Time the stages that follow a sampled request's appends. Call the result, if any, before responding."""


def _time_out(request: WriteRequest) -> None:
    request.time_out()
