"""Track this node's in-flight proposals and complete each exactly once (RF13)."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Any

from flyq.model.errors import BrokerBusy, FlyqError, InvalidRequest, NotAvailable, NotLeader, OutcomeUnknown
from flyq.model.limits import PROPOSAL_OVERHEAD
from flyq.raft.interfaces import Applied
from flyq.raft.machine_types import Outcome, Result

_ERRORS_BY_RESULT: dict[Result, Callable[[Outcome], FlyqError]] = {
    Result.NOT_LEADER: lambda outcome: not_leader(outcome.leader),
    Result.TOO_LARGE: lambda outcome: InvalidRequest("the command exceeds the size limit"),
    Result.BUSY: lambda outcome: BrokerBusy("too many metadata commands are pending; try again"),
    Result.INVALID_CHANGE: lambda outcome: InvalidRequest(outcome.reason),
    Result.UNSAFE_CHANGE: lambda outcome: NotAvailable(outcome.reason),
    Result.UNKNOWN: lambda outcome: OutcomeUnknown(
        "leadership was lost or the request timed out before the command was confirmed; read the state again"
    ),
}


def not_leader(leader: int | None) -> NotLeader:
    """Build a `NotLeader` error whose details name the leader, if known."""
    if leader is None:
        return NotLeader("no controller is elected; nothing was changed")
    return NotLeader(f"broker {leader} is the controller; nothing was changed", {"leader": leader})


class TicketTable:
    """In-flight proposals by ticket (a sequence number), bounded by bytes. Use only on the event loop.

    A cancelled proposal counts towards the limit until Raft reports its outcome.
    """

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self._bytes = 0
        self._last_ticket = 0
        self._open: dict[int, tuple[int, asyncio.Future[Applied]]] = {}  # ticket -> (cost in bytes, result)
        self._committed: dict[int, int] = {}  # log index -> ticket
        # For each caller of `drained`: the last ticket that it waits for, and the future that wakes it.
        self._waiters: deque[tuple[int, asyncio.Future[None]]] = deque()

    def __len__(self) -> int:
        return len(self._open)

    @property
    def total_issued(self) -> int:
        """The total number of tickets issued."""
        return self._last_ticket

    def take(self, command: bytes) -> tuple[int, asyncio.Future[Applied]]:
        """Return a new ticket for `command` and a future for its result. Raises `BrokerBusy` at the byte limit."""
        cost = len(command) + PROPOSAL_OVERHEAD
        if self._bytes + cost > self._max_bytes:
            raise BrokerBusy(
                f"too many metadata commands are pending ({len(self._open)} commands, {self._bytes} of "
                f"{self._max_bytes} bytes); try again"
            )
        self._last_ticket += 1
        self._bytes += cost
        future: asyncio.Future[Applied] = asyncio.get_running_loop().create_future()
        self._open[self._last_ticket] = (cost, future)
        return self._last_ticket, future

    def outcome(self, outcome: Outcome) -> None:
        """Record a proposal's outcome. A committed proposal stays open until it is applied."""
        if outcome.result is Result.COMMITTED:
            self._committed[outcome.index] = outcome.ticket
        else:
            self._fail_ticket(outcome.ticket, _ERRORS_BY_RESULT[outcome.result](outcome))

    def applied(self, index: int, result: Any) -> None:
        """Complete the proposal at `index`, if this node made it."""
        ticket = self._committed.pop(index, None)
        if ticket is None:
            return
        future = self._close(ticket)
        if future is not None and not future.done():
            future.set_result(Applied(index, result))

    def restored(self, index: int) -> None:
        """Fail the committed proposals up to `index`.

        This node restored a snapshot instead of applying their entries, so their results are unknown.
        """
        for committed in [entry_index for entry_index in self._committed if entry_index <= index]:
            self._fail_ticket(
                self._committed.pop(committed),
                OutcomeUnknown("the command took effect, but a snapshot replaced its result; read the state again"),
            )

    def fail_pending(self, error: FlyqError) -> None:
        """Fail every open ticket, committed or not."""
        self._committed.clear()
        self.fail_uncommitted(error)

    def fail_uncommitted(self, error: FlyqError) -> None:
        """Fail every ticket that is not committed."""
        for ticket in sorted(self._open.keys() - self._committed.values()):
            self._fail_ticket(ticket, type(error)(error.message, dict(error.details)))

    async def drained(self) -> None:
        """Wait until every ticket issued before the call is closed."""
        if self._open:
            future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self._waiters.append((self._last_ticket, future))
            await future

    def _fail_ticket(self, ticket: int, error: FlyqError) -> None:
        future = self._close(ticket)
        if future is not None and not future.done():
            future.set_exception(error)

    def _close(self, ticket: int) -> asyncio.Future[Applied] | None:
        cost, result_future = self._open.pop(ticket, (0, None))
        self._bytes -= cost
        while self._waiters and self._waiters[0][0] < next(iter(self._open), self._last_ticket + 1):
            future = self._waiters.popleft()[1]
            if not future.done():
                future.set_result(None)
        return result_future
