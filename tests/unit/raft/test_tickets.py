"""The table of a cluster node's pending proposals (RF13)."""

from __future__ import annotations

import asyncio

import pytest

from flyq.model.errors import BrokerBusy, FlyqError, InvalidRequest, NotLeader, OutcomeUnknown
from flyq.model.limits import PROPOSAL_OVERHEAD
from flyq.raft.interfaces import Applied
from flyq.raft.machine_types import Outcome, Result
from flyq.raft.tickets import TicketTable


@pytest.fixture
async def table() -> TicketTable:
    return TicketTable(10 * (PROPOSAL_OVERHEAD + 100))


async def test_a_committed_proposal_completes_when_its_index_is_applied(table: TicketTable) -> None:
    ticket, future = table.take(b"x")
    table.applied(5, "somebody else's")
    table.outcome(Outcome(ticket, Result.COMMITTED, 6))
    assert not future.done()
    table.applied(6, "mine")
    table.applied(6, "again")
    assert future.result() == Applied(6, "mine")
    assert len(table) == 0


@pytest.mark.parametrize(
    ("result", "error"),
    [
        (Result.NOT_LEADER, NotLeader),
        (Result.TOO_LARGE, InvalidRequest),
        (Result.BUSY, BrokerBusy),
        (Result.UNKNOWN, OutcomeUnknown),
    ],
)
async def test_every_other_outcome_is_an_error(table: TicketTable, result: Result, error: type[FlyqError]) -> None:
    ticket, future = table.take(b"x")
    table.outcome(Outcome(ticket, result, leader=2))
    assert type(future.exception()) is error
    table.outcome(Outcome(ticket, result))
    assert len(table) == 0


async def test_room_is_bounded_by_bytes_and_comes_back(table: TicketTable) -> None:
    for _ in range(3):
        taken = [table.take(bytes(100)) for _ in range(10)]
        with pytest.raises(BrokerBusy, match="10 commands"):
            table.take(b"")
        for _, future in taken:
            future.cancel()  # the caller went away; the room is taken until the end is known
        with pytest.raises(BrokerBusy):
            table.take(b"")
        for at, (ticket, _) in enumerate(taken):
            table.outcome(Outcome(ticket, Result.COMMITTED, at + 1))
            table.applied(at + 1, None)


async def test_proposals_covered_by_a_snapshot_end_as_unknown(table: TicketTable) -> None:
    below, above = table.take(b""), table.take(b"")
    table.outcome(Outcome(below[0], Result.COMMITTED, 5))
    table.outcome(Outcome(above[0], Result.COMMITTED, 6))
    table.restored(5)
    assert type(below[1].exception()) is OutcomeUnknown
    table.applied(6, 1)
    assert above[1].result() == Applied(6, 1)


async def test_abandoning_fails_each_proposal_with_its_own_error(table: TicketTable) -> None:
    taken = [table.take(b"") for _ in range(3)]
    table.outcome(Outcome(taken[0][0], Result.COMMITTED, 1))
    drained = asyncio.ensure_future(table.drained())
    await asyncio.sleep(0)
    assert not drained.done()
    table.fail_pending(OutcomeUnknown("the end", {"a": 1}))
    errors = [future.exception() for _, future in taken]
    assert len({id(error) for error in errors}) == 3
    assert {type(error) for error in errors} == {OutcomeUnknown}
    await asyncio.wait_for(drained, 5)
    table.applied(1, None)
    assert len(table) == 0


async def test_a_proposal_that_commits_after_it_has_failed_keeps_its_error(table: TicketTable) -> None:
    ticket, future = table.take(b"x")
    table.fail_uncommitted(OutcomeUnknown())
    table.outcome(Outcome(ticket, Result.COMMITTED, 6))
    table.applied(6, "mine")
    assert isinstance(future.exception(), OutcomeUnknown)
