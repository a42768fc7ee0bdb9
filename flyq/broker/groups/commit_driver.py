"""Proposes the offset commits of all groups in shared commands (O1), whichever broker coordinates the groups.

There can be tens of thousands of commits per second, so a commit has no task or timer of its own.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from math import inf
from typing import Any, TypeVar

from flyq.groups.commits import AnyCommit, Batch, CommitQueue, CommitResult
from flyq.host.clock import Clock
from flyq.metadata.commands.commands import encode_command
from flyq.metadata.commands.group_commands import Commit, CommitKafkaOffsets, KafkaCommit
from flyq.metadata.machine import Outcome
from flyq.model.errors import BrokerShuttingDown, FlyqError, OutcomeUnknown
from flyq.net.eager_future import EagerFuture
from flyq.net.shared_timer import SharedTimer
from flyq.raft.interfaces import Applied

T = TypeVar("T")

_MAX_COLLECT_SECONDS = 0.003
"""How long commits that are due may be delayed while every event loop iteration brings more."""
_TIMED_OUT = "the commit was not confirmed in time; commit again, with the same epoch and seq"


class CommitDriver:
    """Drives the `CommitQueue` of each protocol. `propose` replicates a command, and `spawn` starts a task."""

    def __init__(
        self,
        clock: Clock,
        propose: Callable[[bytes], Awaitable[Applied]],
        spawn: Callable[[Coroutine[Any, Any, None]], None],
    ) -> None:
        self._now = clock.monotonic
        self._propose = propose
        self._spawn = spawn
        self._loop = asyncio.get_running_loop()
        self._queues = {Commit: CommitQueue(), KafkaCommit: CommitQueue(CommitKafkaOffsets)}
        self._pending: dict[Any, Callable[[CommitResult], Any]] = {}  # `make_response`, by future
        self._send_handle: asyncio.Handle | None = None
        self._send_at = inf
        self._expects_more = False
        self._collect_until = inf
        self._timer = SharedTimer(self._loop, self._time_out)
        self._stopped = False

    def commit(
        self, commit: AnyCommit, make_response: Callable[[CommitResult], T], timeout: float
    ) -> asyncio.Future[T]:
        """Queue an offset commit. The future resolves to `make_response(result)` once the commit is applied here.

        Raises `BrokerBusy`, `InvalidRequest` or `BrokerShuttingDown`; the future may also raise `OutcomeUnknown`.
        """
        if self._stopped:
            raise BrokerShuttingDown
        future: EagerFuture[T] = EagerFuture(loop=self._loop)
        queue, now = self._queues[type(commit)], self._now()
        queue.add(future, commit, now)
        self._expects_more = bool(self._pending)  # a lone commit is never delayed
        self._pending[future] = make_response
        self._timer.add(future, timeout)
        self._schedule(queue, now)
        return future

    def stop(self) -> None:
        """Refuse new commits, and fail the pending ones."""
        self._stopped = True
        if self._send_handle is not None:
            self._send_handle.cancel()
        for queue in self._queues.values():
            self._complete(queue.fail_all())

    def _schedule(self, queue: CommitQueue, now: float) -> None:
        due = queue.next_due
        if due is None or due >= self._send_at:
            return
        if self._send_handle is not None:
            self._send_handle.cancel()
        self._send_at = due
        # `call_soon` lets the other commits of this event loop pass join the command.
        self._send_handle = (
            self._loop.call_soon(self._send_due) if due <= now else self._loop.call_later(due - now, self._send_due)
        )

    def _send_due(self) -> None:
        now = self._now()
        # A flush costs as much as dozens of commits, so take in those that are still arriving.
        self._collect_until = min(self._collect_until, now + _MAX_COLLECT_SECONDS)
        if self._expects_more and now < self._collect_until:
            self._expects_more = False
            self._send_handle = self._loop.call_soon(self._send_due)
            return
        self._send_handle, self._send_at, self._collect_until = None, inf, inf
        for queue in self._queues.values():
            for batch in queue.take(now):
                self._spawn(self._send(queue, batch))
            self._schedule(queue, now)

    async def _send(self, queue: CommitQueue, batch: Batch) -> None:
        try:
            outcome = (await self._propose(encode_command(batch.command))).result
            if not isinstance(outcome, Outcome):
                raise OutcomeUnknown(_TIMED_OUT)
            done = queue.done(batch.number, outcome.reply.unwrap()["results"])
        except FlyqError as error:
            done = queue.failed(batch.number, error)
        self._expects_more = len(done) > 1  # their clients may commit again at once
        self._schedule(queue, self._now())
        self._complete(done)

    def _complete(self, results: Iterable[CommitResult]) -> None:
        for result in results:
            future: Any = result.token
            self._timer.deadlines.pop(future, None)
            make_response = self._pending.pop(future, None)
            if make_response is None or future.done():
                continue
            if result.error is not None:
                future.fail(result.error)
            else:
                future.settle(make_response(result))

    def _time_out(self, future: Any) -> None:
        self._complete([CommitResult(future, (), OutcomeUnknown(_TIMED_OUT))])
