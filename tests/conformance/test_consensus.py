"""The contract of every `Consensus` implementation. A new implementation adds a factory to `FACTORIES`."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any
from weakref import WeakKeyDictionary

import pytest

from flyq.host.filesystem import FileSystem
from flyq.host.os_filesystem import OsFileSystem
from flyq.model.errors import (
    BrokerBusy,
    BrokerShuttingDown,
    CorruptState,
    FlyqError,
    InvalidRequest,
    NotReady,
    OutcomeUnknown,
    StorageFailed,
    StorageFull,
)
from flyq.model.limits import MAX_COMMAND_BYTES
from flyq.raft.interfaces import Applied, Consensus, StateMachine
from flyq.raft.standalone import StandaloneNode
from tests.support.raft.group import Companions, Group
from tests.support.raft.list_machine import TIMEOUT, ListMachine, propose_all
from tests.support.storage.sim_filesystem import SimFileSystem, SimulatedCrash


class NodeFactory:
    """Starts successive nodes of one implementation on the same disk."""

    def __init__(self, make: Callable[..., Consensus], fs: FileSystem, directory: str) -> None:
        self.make = make
        self.fs = fs
        self.directory = directory
        self.failures: list[FlyqError] = []
        self.nodes: list[Consensus] = []

    def node(self, machine: StateMachine, **options: Any) -> Consensus:
        node = self.make(self.fs, f"{self.directory}/raft", machine, self.failures.append, **options)
        self.nodes.append(node)
        return node

    async def started(self, machine: StateMachine | None = None, **options: Any) -> Consensus:
        node = self.node(machine or ListMachine(), **options)
        await node.start()
        return node


def single_node(
    fs: FileSystem, directory: str, machine: StateMachine, on_failure: Callable[[FlyqError], None], **options: Any
) -> Consensus:
    return StandaloneNode(fs, directory, machine, cluster_id="cluster-1", on_failure=on_failure, **options)


def group(
    fs: FileSystem, directory: str, machine: StateMachine, on_failure: Callable[[FlyqError], None], **options: Any
) -> Consensus:
    """Three nodes, of which the first is under test. The others' disks persist for as long as `fs` does."""
    companions = COMPANIONS.setdefault(fs, Companions())
    return Group(fs, directory, machine, on_failure, companions, **options)


COMPANIONS: WeakKeyDictionary[FileSystem, Companions] = WeakKeyDictionary()
FACTORIES = {"single": single_node, "group": group}


ONLY_SINGLE = pytest.mark.parametrize("factory", ["single"], indirect=True)


@pytest.fixture(params=sorted(FACTORIES))
async def factory(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[NodeFactory]:
    factory = NodeFactory(FACTORIES[request.param], OsFileSystem(), str(tmp_path))
    yield factory
    for node in factory.nodes:
        await asyncio.wait_for(node.stop(), TIMEOUT)


@pytest.fixture(params=sorted(FACTORIES))
async def sim_factory(request: pytest.FixtureRequest) -> AsyncIterator[NodeFactory]:
    fs = SimFileSystem(7)
    fs.make_dirs("/data")
    factory = NodeFactory(FACTORIES[request.param], fs, "/data")
    yield factory
    for node in factory.nodes:
        await asyncio.wait_for(node.stop(), TIMEOUT)


@contextlib.asynccontextmanager
async def only_local_disk_commits(node: Consensus) -> AsyncIterator[None]:
    """Inside the block, commits depend on the disk of the node under test, which holds all earlier entries."""
    if isinstance(node, Group):
        async with node.companions_blocked():
            yield
    else:
        yield


# -- proposing --------------------------------------------------------------------------------------------


async def test_a_proposal_returns_its_index_and_the_machines_result(factory: NodeFactory) -> None:
    machine = ListMachine()
    node = await factory.started(machine)
    first, second = await node.propose(b"a"), await node.propose(b"b")
    assert (first.result, second.result) == (1, 2)
    assert first.index < second.index == node.applied_index()
    assert machine.applied == [(first.index, b"a"), (second.index, b"b")]


async def test_concurrent_proposals_are_applied_in_the_order_of_the_calls(factory: NodeFactory) -> None:
    machine = ListMachine()
    node = await factory.started(machine)
    commands = [b"%d" % n for n in range(500)]
    results = await propose_all(node, commands)
    assert machine.commands == commands
    assert [result.result for result in results] == list(range(1, 501))
    assert [result.index for result in results] == [index for index, _ in machine.applied]


async def test_any_bytes_are_a_command(factory: NodeFactory) -> None:
    machine = ListMachine()
    node = await factory.started(machine)
    for command in (b"", b"\0", b"\xf1GRP\xf1REC" * 20, bytes(range(256))):
        await node.propose(command)
    assert machine.commands == [b"", b"\0", b"\xf1GRP\xf1REC" * 20, bytes(range(256))]


async def test_the_largest_command_passes_and_a_larger_one_is_refused(factory: NodeFactory) -> None:
    machine = ListMachine()
    node = await factory.started(machine)
    with pytest.raises(InvalidRequest, match=str(MAX_COMMAND_BYTES)):
        await node.propose(b"x" * (MAX_COMMAND_BYTES + 1))
    await node.propose(b"x" * MAX_COMMAND_BYTES)
    assert machine.commands == [b"x" * MAX_COMMAND_BYTES]


@pytest.mark.slow
async def test_ten_thousand_proposals_are_bounded_and_all_completed(factory: NodeFactory) -> None:
    machine = ListMachine()
    node = await factory.started(machine, max_pending_bytes=1_000_000)
    results = await propose_all(node, [b"%05d" % n for n in range(10_000)])
    busy = [result for result in results if isinstance(result, BrokerBusy)]
    done = [result for result in results if not isinstance(result, Exception)]
    assert len(busy) + len(done) == 10_000
    assert 1000 < len(done) <= 2000
    assert machine.commands == [b"%05d" % n for n in range(len(done))]
    await node.propose(b"room again")


async def test_a_cancelled_proposal_is_not_withdrawn_and_frees_its_slot(factory: NodeFactory) -> None:
    machine = ListMachine()
    node = await factory.started(machine, max_pending_bytes=2100)
    for _ in range(20):
        task = asyncio.ensure_future(node.propose(b"x" * 1000))
        await asyncio.sleep(0)
        task.cancel()
        await asyncio.wait([task])
        await node.barrier()
    assert machine.commands == [b"x" * 1000] * 20


# -- barrier and subscribers ------------------------------------------------------------------------------


async def test_a_barrier_waits_for_earlier_proposals(factory: NodeFactory) -> None:
    machine = ListMachine()
    node = await factory.started(machine)
    assert await node.barrier() == node.applied_index()
    proposals = [asyncio.ensure_future(node.propose(b"%d" % n)) for n in range(100)]
    await asyncio.sleep(0)
    index = await node.barrier()
    assert len(machine.commands) == 100
    assert index == node.applied_index()
    await asyncio.gather(*proposals)


async def test_subscribers_are_notified_in_order_before_the_proposer(factory: NodeFactory) -> None:
    machine = ListMachine()
    node = factory.node(machine)
    notifications: list[tuple[str, int, Any]] = []
    node.subscribe(lambda index, result: notifications.append(("first", index, result)))
    node.subscribe(lambda index, result: notifications.append(("second", index, result)))
    await node.start()
    results = []
    for n in range(5):
        results.append(await node.propose(b"%d" % n))
        assert notifications[-1] == ("second", results[-1].index, results[-1].result)
    assert notifications == [
        (subscriber, applied.index, applied.result) for applied in results for subscriber in ("first", "second")
    ]


async def test_a_subscriber_added_before_start_receives_replayed_entries(factory: NodeFactory) -> None:
    node = await factory.started()
    await propose_all(node, [b"a", b"b", b"c"])
    await node.take_snapshot()
    after = [await node.propose(b"d"), await node.propose(b"e")]
    await node.stop()
    restarted = factory.node(ListMachine())
    notifications: list[tuple[Any, ...]] = []
    restarted.subscribe(
        lambda index, result: notifications.append((index, result)), lambda index: notifications.append((index,))
    )
    await restarted.start()
    assert notifications == [(after[0].index - 1,), (after[0].index, 4), (after[1].index, 5)]


# -- restart ----------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("snapshots", [0, 1, 3])
async def test_a_restart_keeps_the_state(factory: NodeFactory, snapshots: int) -> None:
    machine = ListMachine()
    node = await factory.started(machine)
    for n in range(12):
        await node.propose(b"%d" % n)
        if snapshots and n % (12 // snapshots) == 2:
            await node.take_snapshot()
    await node.stop()
    for _ in range(2):
        restarted = ListMachine()
        node = await factory.started(restarted)
        assert restarted.applied == machine.applied
        assert node.applied_index() == machine.applied[-1][0]
        assert (restarted.restored_at > 0) == (snapshots > 0)
        await node.stop()
    assert factory.failures == []


@pytest.mark.slow
async def test_an_automatic_snapshot_shortens_startup(factory: NodeFactory) -> None:
    machine = ListMachine()
    node = await factory.started(machine, snapshot_bytes=20_000)
    for n in range(20):
        await propose_all(node, [b"%d.%d" % (n, m) for m in range(100)])
    await node.stop()
    restarted = ListMachine()
    await factory.started(restarted)
    assert restarted.applied == machine.applied
    assert restarted.restored_at > 500  # Out of 2000: a Raft group does not wait for this node's disk.


async def test_proposals_continue_while_a_snapshot_is_taken(factory: NodeFactory) -> None:
    machine = ListMachine()
    node = await factory.started(machine)
    await propose_all(node, [b"%d" % n for n in range(100)])
    snapshots = asyncio.gather(*(node.take_snapshot() for _ in range(3)))
    results = await propose_all(node, [b"+%d" % n for n in range(100)])
    await snapshots
    assert not [result for result in results if isinstance(result, Exception)]
    await node.stop()
    restarted = ListMachine()
    await factory.started(restarted)
    assert restarted.applied == machine.applied


class SlowSnapshots(ListMachine):
    """Serializing lasts until `finish` is set."""

    def __init__(self) -> None:
        super().__init__()
        self.began, self.finish = asyncio.Event(), False

    def snapshot_pieces(self):
        yield from super().snapshot_pieces()
        self.began.set()
        while not self.finish:
            yield b""


async def test_commands_are_applied_while_the_state_is_serialized(factory: NodeFactory) -> None:
    node = await factory.started(machine := SlowSnapshots())
    first = await node.propose(b"a")
    snapshot = asyncio.create_task(node.take_snapshot())
    await machine.began.wait()
    second = await node.propose(b"b")
    machine.finish = True
    await snapshot
    await node.stop()
    await factory.started(restarted := ListMachine())
    assert restarted.commands == [b"a", b"b"] and first.index <= restarted.restored_at < second.index


async def test_prepared_commands_keep_their_order_through_snapshots_and_a_restart(factory: NodeFactory) -> None:
    machine, restarted, prepared = ListMachine(), ListMachine(), []
    machine.preparation = restarted.preparation = lambda index, command: lambda: prepared.append(command)
    node = await factory.started(machine, snapshot_bytes=500)
    commands = [b"%d" % number for number in range(40)]
    await asyncio.gather(*map(node.propose, commands))
    assert machine.commands == prepared == commands
    await node.stop()
    await factory.started(restarted)
    assert restarted.commands == commands


async def test_a_stop_abandons_an_automatic_snapshot(factory: NodeFactory) -> None:
    node = await factory.started(machine := SlowSnapshots(), snapshot_bytes=2_000)
    await node.propose(b"a" * 2_000)
    await machine.began.wait()
    await asyncio.wait_for(node.stop(), TIMEOUT)
    await factory.started(restarted := ListMachine())
    assert (restarted.applied, factory.failures) == (machine.applied, [])


@pytest.mark.slow
async def test_an_index_is_never_used_twice(factory: NodeFactory) -> None:
    seen: list[int] = []
    for round_ in range(4):
        node = await factory.started()
        seen += [(await node.propose(b"%d" % round_)).index for _ in range(3)]
        if round_ % 2:
            await node.take_snapshot()
        await node.stop()
    assert seen == sorted(set(seen))


@ONLY_SINGLE
async def test_a_missing_required_directory_is_refused(factory: NodeFactory) -> None:
    with pytest.raises(CorruptState, match="restore"):
        await factory.started(create=False)


# -- stopping ---------------------------------------------------------------------------------------------


async def test_before_start_and_after_stop_nothing_is_accepted(factory: NodeFactory) -> None:
    node = factory.node(ListMachine())
    with pytest.raises(NotReady):
        await node.propose(b"early")
    assert not node.is_leader()
    await node.start()
    assert node.is_leader()
    assert node.leader() == node.node_id
    await node.stop()
    await node.stop()
    assert node.leader() is None
    for call in (node.propose(b"late"), node.barrier(), node.take_snapshot()):
        with pytest.raises(BrokerShuttingDown):
            await call


@pytest.mark.slow
async def test_stop_completes_all_pending_proposals(factory: NodeFactory) -> None:
    """Confirmed proposals survive a restart, and all others report an unknown outcome."""
    machine = ListMachine()
    node = await factory.started(machine)
    proposals = [asyncio.ensure_future(node.propose(b"%d" % n)) for n in range(1000)]
    barrier = asyncio.ensure_future(node.barrier())
    await asyncio.sleep(0)
    await asyncio.wait_for(asyncio.gather(node.stop(), node.stop()), TIMEOUT)
    results = await asyncio.wait_for(asyncio.gather(*proposals, barrier, return_exceptions=True), TIMEOUT)
    assert all(isinstance(result, OutcomeUnknown) for result in results if isinstance(result, BaseException))
    restarted = ListMachine()
    await factory.started(restarted)
    assert restarted.commands == [b"%d" % n for n in range(len(restarted.commands))]
    assert len(restarted.commands) >= sum(not isinstance(result, BaseException) for result in results[:-1])
    assert factory.failures == []


# -- failing ----------------------------------------------------------------------------------------------


async def test_a_machine_that_raises_stops_the_node_and_is_reported(factory: NodeFactory) -> None:
    machine = ListMachine()
    machine.poison = b"poison"
    node = await factory.started(machine)
    results = await propose_all(node, [b"good", b"poison", b"behind"])
    assert results[0].result == 1
    assert [type(result) for result in results[1:]] == [OutcomeUnknown, OutcomeUnknown]
    assert machine.commands == [b"good"]
    assert len(factory.failures) == 1
    assert "state machine failed" in factory.failures[0].message
    assert not node.is_leader()
    with pytest.raises(FlyqError, match="state machine failed"):
        await node.propose(b"more")
    await asyncio.wait_for(node.stop(), TIMEOUT)
    with pytest.raises(FlyqError, match="state machine failed"):
        await factory.started(machine)
    fixed = ListMachine()
    await factory.started(fixed)
    assert fixed.commands == [b"good", b"poison", b"behind"]


async def test_a_subscriber_that_raises_stops_the_node_and_is_reported(factory: NodeFactory) -> None:
    node = await factory.started()

    def broken(index: int, result: Any) -> None:
        raise KeyError("a subscriber")

    node.subscribe(broken)
    assert (await node.propose(b"a")).result == 1
    assert [type(error) for error in factory.failures] == [FlyqError]
    assert "a subscriber" in factory.failures[0].message
    with pytest.raises(FlyqError):
        await node.propose(b"b")


@pytest.mark.parametrize("kind", ["write_at", "sync"])
async def test_a_failing_disk_stops_the_node_once(sim_factory: NodeFactory, kind: str) -> None:
    """RF2: pending proposals end as unknown, nothing is retried."""
    machine = ListMachine()
    node = await sim_factory.started(machine)
    await node.propose(b"before")
    fs = sim_factory.fs
    assert isinstance(fs, SimFileSystem)
    async with only_local_disk_commits(node):
        fs.fail(kind, 1, path="journal")
        results = await propose_all(node, [b"%d" % n for n in range(50)])
    assert {type(result) for result in results} == {OutcomeUnknown}
    with pytest.raises(StorageFailed):
        await node.propose(b"more")
    with pytest.raises(StorageFailed):
        await node.barrier()
    assert [type(error) for error in sim_factory.failures] == [StorageFailed]
    count = fs.operations
    await asyncio.wait_for(node.stop(), TIMEOUT)
    assert fs.operations == count
    assert machine.commands == [b"before"]


async def test_a_snapshot_that_cannot_be_written_stops_the_node(sim_factory: NodeFactory) -> None:
    node = await sim_factory.started()
    await node.propose(b"a")
    fs = sim_factory.fs
    assert isinstance(fs, SimFileSystem)
    fs.fail("rename", 1, path="snapshot")
    with pytest.raises(StorageFailed):
        await node.take_snapshot()
    assert [type(error) for error in sim_factory.failures] == [StorageFailed]


async def test_a_full_disk_refuses_proposals_until_space_is_freed(sim_factory: NodeFactory) -> None:
    machine = ListMachine()
    node = await sim_factory.started(machine)
    await node.propose(b"before")
    fs = sim_factory.fs
    assert isinstance(fs, SimFileSystem)
    fs.limit_space(1000)
    results = await propose_all(node, [b"x" * 1000 for _ in range(30)])
    assert {type(result) for result in results} == {StorageFull}
    with pytest.raises(StorageFull):
        await node.take_snapshot()
    with contextlib.suppress(StorageFull):  # Some implementations write an entry for a barrier.
        await node.barrier()
    fs.limit_space(None)
    assert (await node.propose(b"after")).index == node.applied_index()
    await node.stop()
    restarted = ListMachine()
    await sim_factory.started(restarted)
    assert restarted.applied == machine.applied
    assert restarted.commands == [b"before", b"after"]
    assert sim_factory.failures == []


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
async def test_a_power_loss_during_proposals_loses_no_confirmed_entry(sim_factory: NodeFactory, seed: int) -> None:
    fs = sim_factory.fs
    assert isinstance(fs, SimFileSystem)
    confirmed: list[bytes] = []
    proposed: list[bytes] = []
    for incarnation in range(4):
        machine = ListMachine()
        node = await sim_factory.started(machine, snapshot_bytes=2000)
        assert machine.commands[: len(confirmed)] == confirmed
        assert machine.commands == [c for c in proposed if c in machine.commands]
        confirmed = list(machine.commands)
        fs.crash_at(5 + (seed * 7 + incarnation * 13) % 60)
        for round_ in range(100):
            commands = [b"%d-%d-%d" % (incarnation, round_, n) for n in range(4)]
            proposed += commands
            results = await propose_all(node, commands)
            assert all(isinstance(result, (Applied, FlyqError, SimulatedCrash)) for result in results)
            confirmed += [c for c, a in zip(commands, results, strict=True) if isinstance(a, Applied)]
            if not all(isinstance(result, Applied) for result in results):
                break  # The power has failed, so calls now raise `SimulatedCrash`.
        else:
            pytest.fail("the injected crash did not occur")
        await node.stop()
        fs.crash()
