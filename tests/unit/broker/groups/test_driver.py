"""The group driver: batching of offset commits, their outcomes, and pending requests at shutdown."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any
from unittest.mock import Mock

import pytest

from flyq.broker.groups.driver import GroupDriver
from flyq.groups.commits import CommitResult
from flyq.host.clock import SystemClock
from flyq.metadata.commands.commands import BrokerEndpoint, Command, RegisterBroker, decode_command, encode_command
from flyq.metadata.commands.group_commands import (
    Commit,
    CommitOffsets,
    CommittedOffset,
    CreateOffsetsTopic,
    JoinGroup,
    RemoveMember,
)
from flyq.metadata.commands.reply import Reply
from flyq.metadata.image.image import MetadataImage
from flyq.metadata.machine import MetadataMachine, Outcome
from flyq.model.errors import BrokerShuttingDown, NotAvailable, NotOwner, OutcomeUnknown
from flyq.model.messages.group import LEAVE, GroupHeartbeatRequest
from flyq.raft.interfaces import Applied
from tests.support.clock import ManualClock


class FakeConsensus:
    """The test controls each response and its timing."""

    def __init__(self) -> None:
        self.commands: list[CommitOffsets] = []
        self.response: Any = None
        self.gate = asyncio.Event()
        self.gate.set()
        self.reached = asyncio.Event()

    async def propose(self, data: bytes) -> Applied:
        command = decode_command(data)
        assert isinstance(command, CommitOffsets)
        self.commands.append(command)
        self.reached.set()
        await self.gate.wait()
        if isinstance(self.response, Exception):
            raise self.response
        results = [[self.response or (0, 7) for _ in commit.offsets] for commit in command.commits]
        image = MetadataImage("c")
        return Applied(7, Outcome(Reply({"results": results}), (), image, image))


@pytest.fixture
def consensus() -> FakeConsensus:
    return FakeConsensus()


@pytest.fixture
async def driver(consensus: FakeConsensus) -> AsyncIterator[GroupDriver]:
    driver = GroupDriver(1, MetadataImage("c"), SystemClock(), lambda: True, consensus.propose)
    yield driver
    await driver.stop()


def commit(offset: int = 1) -> Commit:
    return Commit(b"g", b"m", 5, offset, 9, [CommittedOffset(4, 0, offset)])


def whole(done: CommitResult) -> CommitResult:
    return done


async def test_simultaneous_commits_share_a_command(driver: GroupDriver, consensus: FakeConsensus) -> None:
    waiting = [driver.commit(commit(n), whole, 5) for n in range(1, 30)]
    found = await asyncio.gather(*waiting)
    assert [[commit.seq for commit in command.commits] for command in consensus.commands] == [list(range(1, 30))]
    assert {done.outcomes[0].entry_index for done in found} == {7}


async def test_commits_that_arrive_during_a_proposal_are_batched(driver: GroupDriver, consensus: FakeConsensus) -> None:
    consensus.gate.clear()
    first = driver.commit(commit(1), whole, 5)
    await consensus.reached.wait()
    waiting = [driver.commit(commit(n), whole, 5) for n in range(2, 12)]
    consensus.gate.set()
    await asyncio.gather(first, *waiting)
    assert [len(command.commits) for command in consensus.commands] == [1, 10]


@pytest.mark.parametrize(("seconds_per_pass", "sizes"), [(0, [12]), (0.002, [4, 8])])
async def test_commits_are_collected_while_each_pass_brings_more(consensus, seconds_per_pass, sizes) -> None:
    clock = ManualClock()
    driver = GroupDriver(1, MetadataImage("c"), clock, lambda: True, consensus.propose)
    consensus.gate.clear()
    waiting = [driver.commit(commit(1), whole, 5)]
    for n in range(2, 13):
        waiting.append(driver.commit(commit(n), whole, 5))
        await asyncio.sleep(0)
        clock.advance(seconds_per_pass if n < 5 else 0)
    consensus.gate.set()
    await asyncio.gather(*waiting)
    await driver.stop()
    assert [len(command.commits) for command in consensus.commands] == sizes


async def test_refusals_are_reported(driver: GroupDriver, consensus: FakeConsensus) -> None:
    consensus.response = (NotOwner.code, 3)
    done = await driver.commit(commit(), whole, 5)
    assert isinstance(done.outcomes[0].error, NotOwner)
    consensus.response = NotAvailable("there is no leader")
    with pytest.raises(NotAvailable):
        await driver.commit(commit(), whole, 5)


async def test_a_timeout_is_an_unknown_outcome(driver: GroupDriver, consensus: FakeConsensus) -> None:
    consensus.gate.clear()
    late = driver.commit(commit(), whole, 0.02)
    with pytest.raises(OutcomeUnknown):
        await late
    consensus.gate.set()  # a late response has no effect
    assert (await driver.commit(commit(2), whole, 5)).outcomes[0].error is None


async def test_a_waiter_gets_one_result_although_its_commit_is_applied_late(driver, consensus) -> None:
    results = asyncio.Queue()
    consensus.gate.clear()
    driver.commits.submit(commit(), Mock(complete=results.put_nowait), 0.001)
    assert isinstance((await results.get()).error, OutcomeUnknown)
    consensus.gate.set()
    await driver.commit(commit(2), whole, 5)
    assert len(consensus.commands) == 2 and results.empty()


async def test_each_commit_has_its_own_timeout(driver: GroupDriver, consensus: FakeConsensus) -> None:
    consensus.gate.clear()
    patient, *hasty = [driver.commit(commit(n), whole, timeout) for n, timeout in enumerate((600, 0.05, 0.01), 1)]
    for future in hasty:
        with pytest.raises(OutcomeUnknown):
            await future
    consensus.gate.set()
    assert (await patient).outcomes[0].error is None


async def test_a_cancelled_caller_does_not_affect_others(driver: GroupDriver, consensus: FakeConsensus) -> None:
    gone, stays = driver.commit(commit(1), whole, 5), driver.commit(commit(2), whole, 5)
    caller = asyncio.ensure_future(gone)
    await asyncio.sleep(0)
    caller.cancel()
    assert (await stays).outcomes[0].error is None


async def test_stopping_completes_all_pending_requests(driver: GroupDriver, consensus: FakeConsensus) -> None:
    consensus.gate.clear()
    in_flight = driver.commit(commit(1), whole, 5)
    await consensus.reached.wait()
    waits = driver.commit(commit(2), whole, 5)
    await driver.stop()
    for response in (in_flight, waits):
        with pytest.raises(OutcomeUnknown):
            await response
    with pytest.raises(BrokerShuttingDown):
        driver.commit(commit(3), whole, 5)
    request = GroupHeartbeatRequest(b"g", b"m", 0, 1, topics=["t"])
    with pytest.raises(BrokerShuttingDown):
        await driver.heartbeat(request, "", "")


async def test_without_a_leader_repeated_removals_do_not_pile_up() -> None:
    """Each member has at most one pending proposal of a kind; another is sent only after that one fails."""
    machine = MetadataMachine("c")
    setup: list[Command] = [
        RegisterBroker(1, 1, b"n" * 16, {"client": BrokerEndpoint("h", 1)}),
        CreateOffsetsTopic(),
        JoinGroup(1, b"g", b"m", ["t"], 1000, 10**6),
    ]
    for index, command in enumerate(setup, 1):
        machine.apply(index, encode_command(command)).reply.unwrap()
    proposals: list[asyncio.Future[Applied]] = []

    def propose(data: bytes) -> asyncio.Future[Applied]:
        assert isinstance(decode_command(data), RemoveMember)
        proposals.append(asyncio.get_running_loop().create_future())
        return proposals[-1]

    clock = ManualClock()
    driver = GroupDriver(1, machine.image, clock, lambda: True, propose)

    async def leave(times: int) -> None:
        for seq in range(times):
            clock.advance(2)  # the coordinator repeats what metadata does not show after a second
            driver.heartbeat(GroupHeartbeatRequest(b"g", b"m", LEAVE, seq), "", "").add_done_callback(
                asyncio.Future.exception
            )
            await asyncio.sleep(0)

    await leave(50)
    assert len(proposals) == 1
    proposals[0].set_exception(NotAvailable("there is no leader"))
    await asyncio.sleep(0.01)
    await leave(50)
    assert len(proposals) == 2
    await driver.stop()
