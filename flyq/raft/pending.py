"""A leader's uncommitted proposals: bounded by bytes, and each completed exactly once (RF13)."""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import Iterable

from flyq.model.limits import PROPOSAL_OVERHEAD
from flyq.raft.journal_format import Entry
from flyq.raft.machine_types import Outcome, Propose, Result


class PendingTable:
    """The uncommitted proposals of one leadership term.

    Every uncommitted entry counts towards the byte limit, because the log still holds the entry. That includes expired
    proposals and the entries `inherited` from earlier terms.
    """

    def __init__(self, max_bytes: int, inherited: Iterable[Entry]) -> None:
        self._uncommitted = deque((entry.index, len(entry.command) + PROPOSAL_OVERHEAD) for entry in inherited)
        self._free = max_bytes - sum(size for _, size in self._uncommitted)
        self._waiting: dict[int, int] = {}  # by log index, the ticket that identifies each proposal to its caller
        self._expiries: list[tuple[int, int]] = []  # a heap of (expiry time, log index)

    def __len__(self) -> int:
        return len(self._waiting)

    def add(self, index: int, proposal: Propose) -> bool:
        """Track a proposal at `index`. Return False if it would exceed the byte limit."""
        size = len(proposal.command) + PROPOSAL_OVERHEAD
        if size > self._free:
            return False
        self._free -= size
        self._uncommitted.append((index, size))
        self._waiting[index] = proposal.ticket
        heapq.heappush(self._expiries, (proposal.expires_at, index))
        return True

    def committed(self, commit: int) -> list[Outcome]:
        """Complete the proposals up to the log index `commit`."""
        done = []
        while self._uncommitted and self._uncommitted[0][0] <= commit:
            index, size = self._uncommitted.popleft()
            self._free += size
            if index in self._waiting:
                done.append(Outcome(self._waiting.pop(index), Result.COMMITTED, index))
        self.next_expiry()  # drops the deadlines of the completed proposals
        return done

    def expire(self, now: int) -> list[Outcome]:
        """Complete the proposals whose deadline has passed."""
        done = []
        while (due := self.next_expiry()) is not None and due <= now:
            done.append(Outcome(self._waiting.pop(self._expiries[0][1]), Result.UNKNOWN))
        return done

    def abandon(self) -> list[Outcome]:
        """The outcomes of the remaining proposals when the leader steps down and discards the table."""
        return [Outcome(ticket, Result.UNKNOWN) for ticket in self._waiting.values()]

    def next_expiry(self) -> int | None:
        """The earliest deadline of a waiting proposal."""
        while self._expiries and self._expiries[0][1] not in self._waiting:
            heapq.heappop(self._expiries)
        return self._expiries[0][0] if self._expiries else None
