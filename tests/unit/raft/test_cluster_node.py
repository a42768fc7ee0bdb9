"""The driver of the Raft machine: three in-process nodes whose network and disks the test controls."""

from __future__ import annotations

import asyncio
import errno
import random
import threading
import time
from collections.abc import AsyncIterator, Callable
from typing import Any
from unittest.mock import Mock

import pytest
from msgspec.structs import force_setattr

from flyq.host.filesystem import DiskUsage
from flyq.model.errors import (
    BrokerBusy,
    FlyqError,
    ForeignFolder,
    MalformedFrame,
    NotLeader,
    OutcomeUnknown,
    StorageFailed,
    StorageFull,
    UnsupportedLibrary,
)
from flyq.raft import messages
from flyq.raft import node as cluster_module
from flyq.raft.core import rejoin
from flyq.raft.core.persistent_state import PersistentState
from flyq.raft.disk_watch import DiskWatch
from flyq.raft.driver import LATE_SECONDS
from flyq.raft.interfaces import Applied
from flyq.raft.machine_types import NoteCommit, Role, Stalled, StepDone
from flyq.raft.node import ClusterNode
from flyq.raft.store.member_store import ACCEPT_LOSS_FILE
from tests.support.clock import ManualClock
from tests.support.raft.local_nodes import TIMEOUT, Group
from tests.support.storage.sim_filesystem import SimFileSystem, SimulatedCrash
from tests.support.timeouts import HANG_SECONDS, LONG_MS
from tests.support.waiting import until


@pytest.fixture
async def group() -> AsyncIterator[Group]:
    group = Group()
    yield group
    for node in group.nodes.values():
        await asyncio.wait_for(node.stop(), TIMEOUT)


async def test_a_leader_that_is_lost_before_its_waiter_resumes_is_not_taken_for_a_stop(
    group: Group, monkeypatch: pytest.MonkeyPatch
) -> None:
    await group.start()
    leader = await group.leader()
    follower = group.follower(leader)
    known = iter([None, leader.node_id, None])  # at the call, after a turn, and when the waiter resumes
    monkeypatch.setattr(follower, "leader", lambda: next(known, leader.node_id))
    assert await asyncio.wait_for(follower.wait_for_leader(), TIMEOUT) == leader.node_id


# -- proposals --------------------------------------------------------------------------------------------


async def test_a_follower_refuses_and_names_the_leader(group: Group) -> None:
    """RF13: nothing is forwarded."""
    await group.start()
    leader = await group.leader()
    follower = group.follower(leader)
    await follower.wait_for_leader()
    for call in (follower.propose(b"x"), follower.barrier()):
        with pytest.raises(NotLeader) as refusal:
            await call
        assert refusal.value.details == {"leader": leader.node_id}
    await leader.barrier()
    assert group.machines[leader.node_id].applied == []


@pytest.mark.slow
async def test_ten_thousand_proposals_without_a_leader_fail_at_once(group: Group) -> None:
    await group.start(0)
    calls = [asyncio.ensure_future(group.nodes[0].propose(b"x")) for _ in range(10_000)]
    for _ in range(10):
        await asyncio.sleep(0)
    assert all(call.done() for call in calls)
    results = await asyncio.gather(*calls, return_exceptions=True)
    assert {type(result) for result in results} == {NotLeader}
    assert {tuple(result.details) for result in results if isinstance(result, NotLeader)} == {()}


async def test_proposals_of_an_isolated_leader_end_once_as_unknown(group: Group) -> None:
    """RF13: on step-down each proposal gets a result, and its capacity is released."""
    await group.start()
    old = await group.leader()
    await old.propose(b"before")
    group.hub.isolate(old.node_id)
    results = await asyncio.wait_for(
        asyncio.gather(*(old.propose(b"lost %d" % n) for n in range(200)), return_exceptions=True), TIMEOUT
    )
    assert {type(result) for result in results} == {OutcomeUnknown}
    assert not old.is_leader()
    assert old.leader() is None
    new = await group.leader(but=old.node_id)
    done = await new.propose(b"after")
    group.hub.heal()
    await until(lambda: old.applied_index() >= done.index)
    assert len({tuple(machine.applied) for machine in group.machines.values()}) == 1
    assert group.machines[new.node_id].applied[:1] == [b"before"]
    assert old.driver._tickets._bytes == 0


async def test_a_deadline_ends_a_proposal(group: Group) -> None:
    await group.start(times={"fallback_ms": 60_000}, proposal_seconds=0.3)
    leader = await group.leader()
    group.hub.isolate(leader.node_id)
    with pytest.raises(OutcomeUnknown):
        await asyncio.wait_for(leader.propose(b"x"), 5)


async def test_too_much_at_once_is_busy(group: Group) -> None:
    await group.start(times={"max_pending_bytes": 100_000, "fallback_ms": 60_000})
    leader = await group.leader()
    group.hub.isolate(leader.node_id)
    tasks = [asyncio.ensure_future(leader.propose(b"x" * 500)) for _ in range(300)]
    busy = [task for task in (await asyncio.wait(tasks, timeout=0.2))[0] if isinstance(task.exception(), BrokerBusy)]
    assert 195 < len(busy) < 210
    await leader.stop()
    assert {type(e) for e in await asyncio.gather(*tasks, return_exceptions=True)} == {BrokerBusy, OutcomeUnknown}


# -- catching up ------------------------------------------------------------------------------------------


@pytest.mark.slow
async def test_a_lagging_node_gets_a_snapshot_and_notifies_subscribers(group: Group, monkeypatch) -> None:
    monkeypatch.setattr("flyq.raft.applier.MIB", 100)  # the leader's snapshot is in parts
    await group.start(0, 1, times={"tail_bytes": 1000}, snapshot_bytes=20_000)
    leader = await group.leader()
    for n in range(10):
        await asyncio.gather(*(leader.propose(b"%d.%d" % (n, m)) for m in range(100)))
    late = group.make(2)
    received: list[Any] = []
    late.subscribe(lambda index, result: received.append(index), lambda index: received.append(("restored", index)))
    await late.start()
    await until(lambda: late.applied_index() == leader.applied_index())
    assert group.machines[2].applied == group.machines[leader.node_id].applied
    assert received[0][0] == "restored"
    assert received[1:] == list(range(received[0][1] + 1, leader.applied_index() + 1))


async def test_a_wiped_disk_rejoins_and_counts_again(group: Group) -> None:
    """RF18."""
    await group.start()
    leader = await group.leader()
    await asyncio.gather(*(leader.propose(b"%d" % n) for n in range(50)))
    victim = group.follower(leader).node_id
    await group.nodes[victim].stop()
    group.disks[victim] = SimFileSystem(77)
    group.disks[victim].make_dirs("/data")
    await group.start(victim)
    assert not group.nodes[victim].status().full_member
    await until(lambda: group.nodes[victim].status().full_member)
    await until(lambda: group.machines[victim].applied == group.machines[leader.node_id].applied)
    third = 3 - leader.node_id - victim
    await group.nodes[third].stop()
    await leader.propose(b"of two")


async def test_one_copy_suffices_when_an_operator_accepts_the_loss(
    group: Group, monkeypatch: pytest.MonkeyPatch
) -> None:
    """RF19: one of three is gone for good, another has lost its disk."""
    monkeypatch.setattr(rejoin, "FORCED_REJOIN_DELAY_MS", 100)
    await group.start()
    leader = await group.leader()
    await leader.propose(b"kept")
    await until(lambda: all(machine.applied == [b"kept"] for machine in group.machines.values()))
    gone, wiped = (n for n in group.voters if n != leader.node_id)
    await group.nodes.pop(gone).stop()
    await group.nodes[wiped].stop()
    group.disks[wiped] = SimFileSystem(77)
    group.disks[wiped].make_dirs("/data/raft")
    group.disks[wiped].open_append(f"/data/raft/{ACCEPT_LOSS_FILE}").close()
    await until(lambda: not leader.is_leader())
    await group.start(wiped)
    await (await group.leader()).propose(b"new")
    await until(lambda: group.machines[wiped].applied == [b"kept", b"new"])
    assert group.nodes[wiped].status().full_member


async def test_the_same_incarnation_with_another_process_id_must_rejoin(group: Group, monkeypatch) -> None:
    """RF19: a directory that was restored or copied."""
    await group.start()
    leader = await group.leader()
    victim = group.follower(leader).node_id
    await leader.propose(b"seen")  # once the victim applies this, the leader knows its first process id
    await until(lambda: all(machine.applied == [b"seen"] for machine in group.machines.values()))
    await group.nodes[victim].stop()
    # A rejoin can finish between two polls of the status, so record every change of membership.
    changes, original = [], PersistentState.set_marker

    def record(state, full_member):
        changes.append(full_member)
        return original(state, full_member)

    monkeypatch.setattr(PersistentState, "set_marker", record)
    group.incarnations[victim] -= 1
    await group.start(victim)
    await until(lambda: changes == [False, True] and group.nodes[victim].status().full_member)
    group.nodes[victim].set_incarnation(5)
    assert group.nodes[victim].driver.own_hello().incarnation == 5


async def test_a_clean_stop_hands_over(group: Group) -> None:
    await group.start(times={"election_min_ms": 4000, "election_max_ms": 4500, "fallback_ms": 5000, "lease_ms": 3900})
    leader = await group.leader()
    await leader.propose(b"x")
    for node in group.nodes.values():  # From now on, only a handover can start an election.
        for name in ("election_min_ms", "election_max_ms"):
            force_setattr(node._config, name, LONG_MS)
    await leader.propose(b"y")  # Restarts the followers' timers.
    await until(lambda: all(b"y" in machine.applied for machine in group.machines.values()))
    await asyncio.wait_for(leader.stop(), HANG_SECONDS)
    successor = await group.leader(but=leader.node_id)
    await successor.propose(b"z")
    assert group.machines[successor.node_id].applied == [b"x", b"y", b"z"]
    for node in group.nodes.values():  # The last leader has no successor to wait for.
        for name in ("election_min_ms", "election_max_ms"):
            force_setattr(node._config, name, 500)


# -- trouble ----------------------------------------------------------------------------------------------


async def test_malformed_messages_are_refused_and_change_nothing(group: Group) -> None:
    await group.start()
    leader = await group.leader()
    before = leader.status()
    rng = random.Random(5)
    good = messages.encode(messages.Append(9, 1, 1, 1, 2, 1, ()))
    for _ in range(300):
        data = bytearray(good)
        del data[rng.randrange(len(data)) :]
        with pytest.raises(MalformedFrame):
            leader.driver.peer_message(
                group.follower(leader).node_id, bytes(data) + rng.randbytes(rng.randrange(9)) * 9
            )
    await leader.propose(b"still here")
    assert leader.status().term == before.term
    assert group.failures == {0: [], 1: [], 2: []}


@pytest.mark.parametrize("where", ["receive", "tick", "handle"])
async def test_any_exception_in_raft_stops_the_node_once(
    group: Group, where: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """RF2; the other nodes continue, and none considers it alive."""
    await group.start()
    leader = await group.leader()
    pending = asyncio.ensure_future(leader.propose(b"x"))
    await pending

    def broken(*args: Any, **kwargs: Any) -> Any:
        raise ZeroDivisionError("a defect")

    monkeypatch.setattr(leader.driver.engine, where, broken)
    if where == "handle":
        leader.note_incarnation(0, 1)
    await until(lambda: bool(group.failures[leader.node_id]))
    failure = group.failures[leader.node_id]
    assert len(failure) == 1
    assert "ZeroDivisionError" in failure[0].message
    assert "report" in failure[0].message
    with pytest.raises(FlyqError, match="ZeroDivisionError"):
        await leader.propose(b"y")
    assert leader.leader() is None
    new = await group.leader(but=leader.node_id)
    await new.propose(b"y")
    assert len(failure) == 1


async def test_a_disk_that_fails_under_a_follower_ends_it_alone(group: Group) -> None:
    await group.start()
    leader = await group.leader()
    victim = group.follower(leader).node_id
    group.disks[victim].fail("sync", 1, path="journal")
    await leader.propose(b"x")
    await until(lambda: bool(group.failures[victim]))
    assert isinstance(group.failures[victim][0], StorageFailed)
    await leader.propose(b"y")
    await group.nodes[victim].stop()
    await group.start(victim)
    await until(lambda: group.machines[victim].applied == [b"x", b"y"])


@pytest.mark.parametrize("trouble", ["write_at", "sync", "power"])
async def test_entries_confirmed_by_followers_survive_without_the_leaders_disk(group: Group, trouble: str) -> None:
    """RF1: a majority is enough, the leader's own disk need not be part of it. The leader's process cannot query a
    dead machine for free space, and its response in that case is not a confirmation."""
    await group.start(times={"writer_stall_ms": 60_000})
    leader = await group.leader()
    await leader.propose(b"before")
    await group.settled(leader)
    fs, failures = group.disks[leader.node_id], group.failures[leader.node_id]
    gate = threading.Event()

    def hold(kind: str, path: str) -> None:
        if path.endswith("journal"):
            assert gate.wait(TIMEOUT)

    fs.on_operation = hold
    results = await asyncio.wait_for(asyncio.gather(*(leader.propose(b"%d" % n) for n in range(10))), TIMEOUT)
    assert all(isinstance(result, Applied) for result in results)
    assert leader.status().durable < results[0].index
    if trouble == "power":
        fs.crash_at(1)
        with pytest.raises(SimulatedCrash):
            fs.make_dirs("/data/elsewhere")  # the power goes here
        refusals = await asyncio.gather(leader.propose(b"late"), return_exceptions=True)
        assert [type(refusal) for refusal in refusals] == [SimulatedCrash]
    else:
        fs.fail(trouble, 1, path="journal")
    gate.set()
    await asyncio.wait_for(leader.driver.until(lambda: False), TIMEOUT)  # until it stops
    assert [type(failure) for failure in failures] == [StorageFailed]
    await leader.stop()
    fs.on_operation = None
    fs.crash("lose")
    await group.start(leader.node_id)
    everything = [b"before", *(b"%d" % n for n in range(10))]
    await until(lambda: group.machines[leader.node_id].applied == everything)


async def test_a_follower_with_a_full_disk_waits_for_room(group: Group) -> None:
    """It acknowledges nothing meanwhile, and is none the worse."""
    await group.start()
    leader = await group.leader()
    victim = group.follower(leader).node_id
    group.disks[victim].limit_space(1000)
    done = [await leader.propose(b"%d" % n) for n in range(5)]
    assert leader.status().matched[victim] < done[-1].index
    group.disks[victim].limit_space(None)
    await until(lambda: leader.status().matched[victim] >= done[-1].index)
    assert group.failures[victim] == []


async def test_a_completely_full_disk_neither_stops_a_node_nor_blocks_a_restart(group: Group) -> None:
    """Others fill it behind the margin: what is not worth a node's end is left out, the rest waits."""
    await group.start()
    leader = await group.leader()
    await leader.propose(b"x")
    victim = group.follower(leader).node_id
    await until(lambda: group.machines[victim].applied == [b"x"])
    await group.settled(group.nodes[victim])
    group.disks[victim].limit_space(0)
    group.nodes[victim].driver._writer.put([NoteCommit(0, 0, 1)])
    await leader.propose(b"y")
    await until(lambda: group.nodes[victim].driver.waiting_for_space)
    await group.nodes[victim].stop()
    await group.start(victim)
    assert group.nodes[victim].status().last_index >= 2
    group.disks[victim].limit_space(None)
    await until(lambda: group.machines[victim].applied == [b"x", b"y"])
    assert group.failures[victim] == []


async def test_frequent_restarts_do_not_let_the_journal_grow_without_bound() -> None:
    """Writes count across restarts; otherwise a snapshot would never be due, until no node could start."""
    group = Group(size=1)
    times = {"tail_bytes": 1_000, "election_min_ms": 100, "election_max_ms": 120, "lease_ms": 80}
    for incarnation in range(10):
        await group.start(snapshot_bytes=20_000, times=times)
        leader = await group.leader()
        for _ in range(10):
            await leader.propose(b"%d" % incarnation * 1_000)
        await leader.stop()
    size = len(group.disks[0].read_bytes("/data/raft/journal", limit=10**6))
    assert size < 20_000 + 2 * 11_000, size  # a snapshot when it is due, at most one restart late


async def test_a_snapshot_that_finds_the_disk_full_is_abandoned(group: Group) -> None:
    """The check beforehand saw room; the writer saw none. The node goes on, and the next one succeeds."""
    await group.start()
    leader = await group.leader()
    await leader.propose(b"x")
    await group.settled(leader)
    index, body = await leader._applier.capture()
    group.disks[leader.node_id].limit_space(1000)
    saved = leader.driver.save_snapshot(index, body)
    assert saved is not None
    with pytest.raises(StorageFull):
        await asyncio.wait_for(saved, TIMEOUT)
    group.disks[leader.node_id].limit_space(None)
    await leader.propose(b"y")
    await leader.take_snapshot()
    assert group.failures[leader.node_id] == []


def test_a_disk_that_fills_while_it_is_measured_keeps_no_node_from_starting() -> None:
    for kind in ("create", "append", "sync"):
        fs = SimFileSystem()
        fs.make_dirs("/raft")
        disk = DiskWatch(fs, "/raft", ManualClock(), 1000, lambda seconds: None, lambda: None)
        fs.fail(kind, error=errno.ENOSPC)
        assert disk.measure_sync() == 0
        assert fs.list_dir("/raft") == []
        fs.fail(kind)
        with pytest.raises(OSError, match="Input/output"):
            disk.measure_sync()


async def an_append_that_waits_for_room(group: Group, leader: ClusterNode) -> asyncio.Task[Applied]:
    """Proposed while there was room; there is none when the writer comes to it."""
    await group.settled(leader)
    proposal = asyncio.create_task(leader.propose(b"y"))
    await asyncio.sleep(0)
    group.disks[leader.node_id].limit_space(1000)
    leader.driver.turn()
    return proposal


async def test_a_snapshot_behind_an_append_that_waits_for_room_is_abandoned(group: Group) -> None:
    """Steps run in order, so the writer cannot reach the snapshot; its caller still gets the error at once."""
    await group.start(times={"writer_stall_ms": 60_000})
    leader = await group.leader()
    await leader.propose(b"x")
    proposal = await an_append_that_waits_for_room(group, leader)
    saved = leader.driver.save_snapshot(*await leader._applier.capture())
    assert saved is not None
    with pytest.raises(StorageFull):
        await asyncio.wait_for(saved, TIMEOUT)
    assert leader.driver.is_snapshot_pending
    later = leader.driver.save_snapshot(*await leader._applier.capture())
    assert later is not None
    for refused in (later, leader.take_snapshot()):
        with pytest.raises(StorageFull):
            await asyncio.wait_for(refused, TIMEOUT)
    group.disks[leader.node_id].limit_space(None)
    await asyncio.wait_for(proposal, TIMEOUT)
    await group.settled(leader)
    assert not leader.driver.is_snapshot_pending
    await leader.take_snapshot()
    assert group.failures[leader.node_id] == []


async def test_a_stop_does_not_wait_for_room(group: Group) -> None:
    await group.start(times={"writer_stall_ms": 60_000})
    leader = await group.leader()
    await leader.propose(b"x")
    proposal = await an_append_that_waits_for_room(group, leader)
    await asyncio.wait_for(proposal, TIMEOUT)  # the others have it
    await asyncio.wait_for(leader.driver.until(lambda: leader.driver.waiting_for_space), TIMEOUT)
    await asyncio.wait_for(leader.stop(), TIMEOUT)
    group.disks[leader.node_id].limit_space(None)
    await group.start(leader.node_id)
    await until(lambda: group.machines[leader.node_id].applied == [b"x", b"y"])
    assert group.failures[leader.node_id] == []


@pytest.mark.slow
async def test_a_disk_that_cannot_say_how_full_it_is_takes_no_snapshot_and_stops_nothing(
    group: Group, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This applies to calls from the loop; in the writer, a failure is fatal (RF2)."""
    await group.start(snapshot_bytes=2000)
    leader = await group.leader()
    follower = group.follower(leader)
    disk = group.disks[follower.node_id]
    refusals: list[int] = []
    real = disk.disk_usage

    def flaky_disk_usage(path: str) -> DiskUsage:
        if threading.current_thread() is not threading.main_thread() or len(refusals) == 3:
            return real(path)
        refusals.append(follower.applied_index())
        raise OSError(errno.EIO, "Input/output error", path)

    monkeypatch.setattr(disk, "disk_usage", flaky_disk_usage)
    await leader.propose(b"first")
    await until(lambda: group.machines[follower.node_id].applied == [b"first"])
    with pytest.raises(StorageFailed, match="nothing was changed"):
        await follower.take_snapshot()
    for n in range(80):
        await asyncio.gather(*(leader.propose(b"%d.%d" % (n, m)) for m in range(5)))
    await until(lambda: group.machines[follower.node_id].applied == group.machines[leader.node_id].applied)
    assert len(refusals) == 3
    await group.settled(follower)
    assert disk.exists("/data/raft/snapshot")
    assert group.failures[follower.node_id] == []


async def test_a_loop_stall_is_reported_once_and_causes_no_election(
    group: Group, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """All three nodes stall together, so none may suspect another (RF10, RF16)."""
    began = time.monotonic()
    await group.start()
    leader = await group.leader()
    term = leader.status().term
    checked = time.monotonic()
    leader.driver.turn()  # reports any earlier stall of a busy machine
    before = leader.driver.stalls
    monkeypatch.setattr(leader.driver, "handle", handle := Mock(wraps=leader.driver.handle))
    time.sleep(0.7)  # noqa: ASYNC251  # this is the stall
    await asyncio.sleep(0.3)
    stalls = [call.args[0].late / 1e6 for call in handle.call_args_list if isinstance(call.args[0], Stalled)]
    assert leader.driver.stalls == before + len(stalls)
    assert stalls[0] > 0.5
    assert sum(stalls) < time.monotonic() - checked + LATE_SECONDS, "the same stall was reported twice"
    assert 0.5 < leader.driver.worst_stall < time.monotonic() - began
    assert any("loop stalled" in record.getMessage() for record in caplog.records)
    await leader.propose(b"x")
    assert leader.status().term == term


@pytest.mark.parametrize("first", ["tick", "turn", "completion", "message", "event"])
async def test_a_stall_is_reported_before_the_next_event(
    group: Group, first: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    await group.start()
    leader = await group.leader()
    await leader.propose(b"x")
    driver, reported = leader.driver, []
    for name in ("handle", "receive", "tick", "take_ready"):
        real = getattr(driver.engine, name)

        def spy(*args: Any, name: str = name, real: Callable[..., Any] = real) -> Any:
            reported.append(args[0] if name == "handle" else name)
            return real(*args)

        monkeypatch.setattr(driver.engine, name, spy)
    time.sleep(0.3)  # noqa: ASYNC251  # this is the stall
    done = StepDone(0, 0)
    calls: dict[str, Callable[[], None]] = {
        "tick": driver.tick,
        "turn": driver.turn,
        "completion": lambda: driver.step_done(done, commit_index_only=True),
        "message": lambda: driver.peer_message(
            group.follower(leader).node_id, messages.encode(messages.TermQuery(0, 1))
        ),
        "event": lambda: leader.note_incarnation(group.follower(leader).node_id, 0),
    }
    calls[first]()
    assert isinstance(reported[0], Stalled)
    assert not any(isinstance(event, Stalled) for event in reported[1:])
    assert len(reported) > 1


async def test_a_slow_disk_is_warned_of(group: Group, caplog: pytest.LogCaptureFixture) -> None:
    await group.start()
    leader = await group.leader()
    caplog.clear()  # a busy host may have stalled the election
    leader.disk.record_sync(0.059)
    assert not caplog.records
    for _ in range(5):
        leader.disk.record_sync(0.061)
    assert [record.levelname for record in caplog.records] == ["WARNING"]
    assert "election timeout" in caplog.records[0].getMessage()


async def test_another_library_is_refused_at_start(group: Group, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse() -> None:
        raise UnsupportedLibrary("not the right one")

    monkeypatch.setattr(cluster_module, "check_library", refuse)
    with pytest.raises(UnsupportedLibrary):
        await group.make(0).start()


async def test_another_clusters_directory_is_refused_and_the_port_is_released(group: Group) -> None:
    group.disks[0] = group.disks[1]
    with pytest.raises(ForeignFolder):
        await group.make(0).start()
    assert group.hub.ports == {}
    await group.nodes[0].stop()


async def test_a_stopping_leader_stays_until_its_vote_has_elected_the_successor(group: Group) -> None:
    """The followers cannot reach each other, as just after a start, so the old leader's vote decides."""
    await group.start(times={"election_min_ms": 60_000, "election_max_ms": 70_000, "fallback_ms": 70_000})
    leader = await group.leader()
    await leader.propose(b"x")
    await group.settled(leader)
    one, other = (n for n in group.voters if n != leader.node_id)
    group.hub.cut |= {(one, other), (other, one)}
    disk_resumed = threading.Event()
    group.disks[leader.node_id].on_operation = lambda kind, path: disk_resumed.wait(TIMEOUT)
    stopping = asyncio.create_task(leader.stop())
    await until(lambda: leader.status().role is not Role.LEADER)
    disk_resumed.set()
    await asyncio.wait_for(stopping, TIMEOUT)
    assert Role.LEADER in {group.nodes[n].status().role for n in (one, other)}
    group.hub.heal()


async def test_a_group_of_five_survives_two_failures() -> None:
    group = Group(5)
    await group.start()
    leader = await group.leader()
    away = [n for n in group.voters if n != leader.node_id][:2]
    for n in away:
        await group.nodes[n].stop()
    result = await leader.propose(b"x")
    assert isinstance(result, Applied)
    await group.start(*away)
    await until(lambda: all(machine.applied == [b"x"] for machine in group.machines.values()))
    for node in group.nodes.values():
        await node.stop()
