"""Offset commits share commands, and each gets exactly one result (O1)."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from flyq.broker.groups.commit_driver import CommitDriver
from flyq.groups.commits import BUSY_LINGER_SECONDS
from flyq.metadata.commands.commands import decode_command
from flyq.metadata.commands.group_commands import Commit, CommittedOffset, KafkaCommit, KafkaOffset
from flyq.metadata.commands.reply import Reply
from flyq.metadata.machine import Outcome
from flyq.model.errors import BrokerShuttingDown, NotAvailable, OutcomeUnknown, StorageFull
from flyq.raft.interfaces import Applied
from tests.support.clock import ManualClock

INDEX = 77


class Rig:
    """A driver whose clock stands still, and whose commands stay in flight until the test ends them."""

    def __init__(self):
        self.clock = Mock(wraps=ManualClock())
        self.commands = []
        self.driver = CommitDriver(self.clock, self._propose)

    async def _propose(self, data):
        members = [commit.member for commit in decode_command(data).commits]
        self.commands.append(command := SimpleNamespace(members=members, end=asyncio.Future()))
        return Applied(INDEX, await command.end)

    @property
    def proposed(self):
        return [command.members for command in self.commands]

    def commit(self, member, timeout=30):
        """Return the pending Raft index of the member's offset."""
        commit = Commit(b"g", member, 5, 1, 9, [CommittedOffset(4, 0, 1)])
        return self.driver.commit(commit, lambda result: result.outcomes[0].entry_index, timeout)

    def apply(self, number):
        command = self.commands[number]
        reply = Reply({"results": [[(0, INDEX)] for _ in command.members]})
        command.end.set_result(Outcome(reply, (), None, None))

    async def close(self):
        self.driver.stop()
        await asyncio.gather(*self.driver.proposals, return_exceptions=True)


@pytest.fixture
async def rig():
    rig = Rig()
    yield rig
    await rig.close()


async def iterations(count=10):
    for _ in range(count):
        await asyncio.sleep(0)


async def test_a_lone_commit_is_proposed_at_once_and_answered_when_it_is_applied(rig):
    pending = rig.commit(b"a")
    await iterations(2)  # one sends the command, and one starts its task
    assert (rig.proposed, pending.is_done) == ([[b"a"]], False)
    rig.apply(0)
    assert await pending == INDEX


async def test_commits_that_keep_arriving_share_a_command(rig):
    rig.commit(b"a")
    for member in (b"b", b"c", b"d"):
        rig.commit(member)
        await iterations(1)
    await iterations()
    assert rig.proposed == [[b"a", b"b", b"c", b"d"]]


async def test_a_constant_stream_of_commits_does_not_keep_them_waiting(rig):
    rig.commit(b"first")
    for number in range(10):
        rig.commit(b"%d" % number)
        rig.clock.advance(0.001)
        await iterations(1)
    assert len(rig.proposed) == 1


async def test_commits_that_wait_for_a_command_are_proposed_when_it_ends(rig):
    rig.commit(b"a")
    await iterations()
    rig.commit(b"b")
    await iterations()
    assert rig.proposed == [[b"a"]]
    rig.apply(0)
    await iterations(4)  # the first ends the command, and the second tells the driver
    assert rig.proposed == [[b"a"], [b"b"]]


async def test_a_slow_command_delays_the_next_only_briefly(rig):
    rig.commit(b"a")
    await iterations()
    rig.commit(b"b")
    rig.clock.advance(BUSY_LINGER_SECONDS)
    async with asyncio.timeout(5):
        while len(rig.proposed) < 2:
            await iterations()
    assert rig.proposed == [[b"a"], [b"b"]]


async def test_waiting_commits_do_not_keep_the_event_loop_busy(rig):
    rig.commit(b"a")
    await iterations()
    rig.commit(b"b")
    await iterations(100)
    assert rig.clock.monotonic.call_count < 100


async def test_waiting_commits_do_not_delay_those_of_the_other_protocol(rig):
    rig.commit(b"a")
    await iterations()
    rig.driver.commit(KafkaCommit(1, 1, b"k", b"kafka", None, -1, 5, [KafkaOffset(4, 0, 5)]), lambda _: None, 30)
    rig.commit(b"b")
    await iterations()
    assert rig.proposed == [[b"a"], [b"kafka"]]


async def test_a_refused_command_fails_each_of_its_commits(rig):
    commits = [rig.commit(b"a"), rig.commit(b"b")]
    await iterations()
    rig.commands[0].end.set_exception(NotAvailable("no controller"))
    for pending in commits:
        with pytest.raises(NotAvailable):
            await pending


async def test_a_command_without_an_outcome_is_not_confirmed(rig):
    pending = rig.commit(b"a")
    await iterations()
    rig.commands[0].end.set_result(None)
    with pytest.raises(OutcomeUnknown, match="commit again"):
        await pending


async def test_a_commit_that_has_timed_out_gets_no_second_result(rig):
    late, patient = rig.commit(b"a", timeout=0.001), rig.commit(b"b")
    with pytest.raises(OutcomeUnknown):
        await late
    await iterations()
    rig.apply(0)
    assert await patient == INDEX


async def test_a_stop_fails_the_pending_commits_and_refuses_new_ones(rig):
    pending = rig.commit(b"a")
    rig.driver.stop()
    with pytest.raises(OutcomeUnknown, match="stopping"):
        await pending
    with pytest.raises(BrokerShuttingDown):
        rig.commit(b"b")


async def test_a_command_that_is_refused_at_once_fails_only_its_commits():
    rig = Rig()
    rig.driver = CommitDriver(rig.clock, Mock(side_effect=[StorageFull(), applied := asyncio.Future()]))
    with pytest.raises(StorageFull):
        await rig.commit(b"a")
    applied.set_result(Applied(INDEX, Outcome(Reply({"results": [[(0, INDEX)]]}), (), None, None)))
    assert await rig.commit(b"a") == INDEX
    assert not rig.driver.proposals


@pytest.mark.parametrize("has_ended", [False, True])
async def test_a_stop_gives_a_commit_in_flight_one_result(has_ended):
    rig, proposal = Rig(), asyncio.Future()
    rig.driver = CommitDriver(rig.clock, lambda data: proposal)
    asyncio.get_running_loop().set_exception_handler(errors := Mock())
    pending = rig.commit(b"a")
    await iterations()
    if has_ended:  # its callback runs only after the stop
        proposal.set_result(Applied(INDEX, Outcome(Reply({"results": [[(0, INDEX)]]}), (), None, None)))
    rig.driver.stop()
    with pytest.raises(OutcomeUnknown, match="stopping"):
        await pending
    await iterations()
    assert (proposal.cancelled(), rig.driver.proposals, errors.call_count) == (not has_ended, set(), 0)
