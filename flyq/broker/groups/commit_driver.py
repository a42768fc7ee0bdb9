"""Proposes the offset commits of all groups in shared commands (O1), whichever broker coordinates the groups.

There can be tens of thousands of commits per second, so a commit has no task or timer of its own.

Release builds compile this module with mypyc; see CONTRIBUTING.md for the rules.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Hashable
from functools import partial
from math import inf
from typing import Any, Final, Protocol, TypeVar

from flyq.groups.commits import AnyCommit, Batch, CommitQueue, CommitResult
from flyq.host.clock import Clock
from flyq.metadata.commands.commands import encode_command
from flyq.metadata.commands.group_commands import Commit, CommitKafkaOffsets, KafkaCommit
from flyq.metadata.machine import Outcome
from flyq.model.errors import BrokerShuttingDown, FlyqError, OutcomeUnknown
from flyq.net.pending import PendingResult
from flyq.net.shared_timer import SharedTimer
from flyq.raft.interfaces import Applied

T = TypeVar("T")

_NOT_CONFIRMED: Final = "the commit was not confirmed in time; commit again, with the same epoch and seq"
_MAX_COLLECT_SECONDS: Final = 0.003
"""How long commits that are due may be delayed while every event loop iteration brings more. It is enough to read
dozens of commits, and ends the delay under a constant stream of them."""


class CommitWaiter(Hashable, Protocol):
    """Receives the result of one commit."""

    def complete(self, result: CommitResult) -> None:
        """Called exactly once, and never from within `CommitDriver.submit`."""
        ...


class _PendingCommit(PendingResult):
    def __init__(self, make_response: Callable[[CommitResult], Any]) -> None:
        super().__init__()
        self._make_response = make_response

    def complete(self, result: CommitResult) -> None:
        self.settle(self._make_response(result) if result.error is None else result.error)


class CommitDriver:
    """Drives the `CommitQueue` of each protocol. `propose` replicates a command."""

    def __init__(self, clock: Clock, propose: Callable[[bytes], Awaitable[Applied]]) -> None:
        self._now = clock.monotonic
        self._propose = propose
        self.proposals: set[asyncio.Future[Applied]] = set()
        """The commands in flight. `stop` cancels them."""
        self._loop = asyncio.get_running_loop()
        self._queues: dict[type, CommitQueue] = {Commit: CommitQueue(), KafkaCommit: CommitQueue(CommitKafkaOffsets)}
        self._send_handle: asyncio.Handle | None = None
        self._send_at = inf
        """When `_send_handle` is due, or `inf` if there is none."""
        self._expects_more = False
        """Whether the next event loop iteration is likely to bring further commits."""
        self._collect_until = inf
        """When commits that are due stop waiting for those, or `inf` while none is due."""
        self._timer = SharedTimer(self._loop, _time_out)
        self._unanswered = self._timer.deadlines
        """The waiters that have neither got their result nor timed out."""
        self._stopped = False

    def submit(self, commit: AnyCommit, waiter: CommitWaiter, timeout: float) -> None:
        """Queue an offset commit. `waiter` gets its result once it is applied here, or else `OutcomeUnknown`.

        Raises `BrokerBusy`, `InvalidRequest` or `BrokerShuttingDown`, and `waiter` then gets nothing.
        """
        if self._stopped:
            raise BrokerShuttingDown
        queue = self._queues[type(commit)]
        now = self._now()
        queue.add(waiter, commit, now)
        self._expects_more = bool(self._unanswered)  # a lone commit is never delayed
        self._timer.add(waiter, timeout)
        self._schedule(queue, now)

    def commit(self, commit: AnyCommit, make_response: Callable[[CommitResult], T], timeout: float) -> Awaitable[T]:
        """Like `submit`, but return a `PendingResult` of `make_response(result)` or the error of the whole commit."""
        pending = _PendingCommit(make_response)
        self.submit(commit, pending, timeout)
        return pending

    def stop(self) -> None:
        """Refuse new commits, and fail the pending ones."""
        self._stopped = True
        if self._send_handle is not None:
            self._send_handle.cancel()
        for proposal in self.proposals:
            proposal.cancel()
        for queue in self._queues.values():
            self._complete(queue.fail_all())

    def _schedule(self, queue: CommitQueue, now: float) -> None:
        """Have `_send_due` run when the queue's commits are due, unless it already runs by then."""
        due = queue.next_due
        if due is None or due >= self._send_at:
            return
        if self._send_handle is not None:
            self._send_handle.cancel()
        self._send_at = due
        if due <= now:
            # The other commits of this event loop iteration can still join the command.
            self._send_handle = self._loop.call_soon(self._send_due)
        else:
            self._send_handle = self._loop.call_later(due - now, self._send_due)

    def _send_due(self) -> None:
        now = self._now()
        # A flush costs as much as dozens of commits, so take in those that are still arriving.
        self._collect_until = min(self._collect_until, now + _MAX_COLLECT_SECONDS)
        if self._expects_more and now < self._collect_until:
            self._expects_more = False
            self._send_handle = self._loop.call_soon(self._send_due)
            return
        self._send_handle = None
        self._send_at = inf
        self._collect_until = inf
        for queue in self._queues.values():
            for batch in queue.take(now):
                self._send(queue, batch)
            self._schedule(queue, now)

    def _send(self, queue: CommitQueue, batch: Batch) -> None:
        try:
            proposal = asyncio.ensure_future(self._propose(encode_command(batch.command)))
        except FlyqError as error:
            self._complete(queue.failed(batch.number, error))
            return
        self.proposals.add(proposal)
        proposal.add_done_callback(partial(self._on_end, queue, batch.number))

    def _on_end(self, queue: CommitQueue, number: int, proposal: asyncio.Future[Applied]) -> None:
        """Answer the commits of a command."""
        self.proposals.discard(proposal)
        outcome = _results(proposal)
        if self._stopped:
            return
        now = self._now()
        results = queue.failed(number, outcome) if isinstance(outcome, FlyqError) else queue.done(number, outcome, now)
        self._expects_more = len(results) > 1  # their clients may commit again at once
        self._schedule(queue, now)
        self._complete(results)

    def _complete(self, results: list[CommitResult]) -> None:
        for result in results:
            waiter: Any = result.token
            if self._unanswered.pop(waiter, None) is not None:
                waiter.complete(result)


def _results(proposal: asyncio.Future[Applied]) -> Any:
    """Return the `results` of a finished command's reply, or a `FlyqError`."""
    if proposal.cancelled():
        return OutcomeUnknown(_NOT_CONFIRMED)
    try:
        outcome = proposal.result().result
        return outcome.reply.unwrap()["results"] if isinstance(outcome, Outcome) else OutcomeUnknown(_NOT_CONFIRMED)
    except FlyqError as error:
        return error


def _time_out(waiter: CommitWaiter) -> None:
    waiter.complete(CommitResult(waiter, (), OutcomeUnknown(_NOT_CONFIRMED)))
