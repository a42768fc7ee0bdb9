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
from tests.support.raft_group import Companions, Group
from tests.support.sim_filesystem import SimFileSystem, SimulatedCrash

TIMEOUT = 20


class ListMachine:
    """A state machine that stores every command. `apply` returns the number of commands so far."""

    def __init__(self) -> None:
        self.applied: list[tuple[int, bytes]] = []
        self.restored_at = 0
        self.poison: bytes | None = None

    def apply(self, index: int, command: bytes) -> int:
        if command == self.poison:
            raise ValueError("this machine breaks its promise")
        self.applied.append((index, command))
        return len(self.applied)

    def snapshot(self) -> bytes:
        return b"".join(b"%d %s\n" % item for item in self.applied)

    def restore(self, data: bytes, index: int) -> None:
        items = (line.split(b" ", 1) for line in data.splitlines())
        self.applied = [(int(at), command) for at, command in items]
        self.restored_at = index

    @property
    def commands(self) -> list[bytes]:
        return [command for _, command in self.applied]


class Bench:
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


ONLY_SINGLE = pytest.mark.parametrize("bench", ["single"], indirect=True)


@pytest.fixture(params=sorted(FACTORIES))
async def bench(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Bench]:
    bench = Bench(FACTORIES[request.param], OsFileSystem(), str(tmp_path))
    yield bench
    for node in bench.nodes:
        await asyncio.wait_for(node.stop(), TIMEOUT)


@pytest.fixture(params=sorted(FACTORIES))
async def sim_bench(request: pytest.FixtureRequest) -> AsyncIterator[Bench]:
    fs = SimFileSystem(7)
    fs.make_dirs("/data")
    bench = Bench(FACTORIES[request.param], fs, "/data")
    yield bench
    for node in bench.nodes:
        await asyncio.wait_for(node.stop(), TIMEOUT)


async def propose_all(node: Consensus, commands: list[bytes]) -> list[Any]:
    return await asyncio.wait_for(
        asyncio.gather(*(node.propose(command) for command in commands), return_exceptions=True), TIMEOUT
    )


@contextlib.asynccontextmanager
async def own_disk_decides(node: Consensus) -> AsyncIterator[None]:
    """Inside the block, commits depend on the disk of the node under test, which holds all earlier entries."""
    if isinstance(node, Group):
        async with node.alone():
            yield
    else:
        yield


# -- proposing --------------------------------------------------------------------------------------------


async def test_a_proposal_returns_its_index_and_the_machines_result(bench: Bench) -> None:
    machine = ListMachine()
    node = await bench.started(machine)
    first, second = await node.propose(b"a"), await node.propose(b"b")
    assert (first.result, second.result) == (1, 2)
    assert first.index < second.index == node.applied_index()
    assert machine.applied == [(first.index, b"a"), (second.index, b"b")]


async def test_concurrent_proposals_are_applied_in_the_order_of_the_calls(bench: Bench) -> None:
    machine = ListMachine()
    node = await bench.started(machine)
    commands = [b"%d" % n for n in range(500)]
    answers = await propose_all(node, commands)
    assert machine.commands == commands
    assert [answer.result for answer in answers] == list(range(1, 501))
    assert [answer.index for answer in answers] == [index for index, _ in machine.applied]


async def test_any_bytes_are_a_command(bench: Bench) -> None:
    machine = ListMachine()
    node = await bench.started(machine)
    for command in (b"", b"\0", b"\xf1GRP\xf1REC" * 20, bytes(range(256))):
        await node.propose(command)
    assert machine.commands == [b"", b"\0", b"\xf1GRP\xf1REC" * 20, bytes(range(256))]


async def test_the_largest_command_passes_and_a_larger_one_is_refused(bench: Bench) -> None:
    machine = ListMachine()
    node = await bench.started(machine)
    with pytest.raises(InvalidRequest, match=str(MAX_COMMAND_BYTES)):
        await node.propose(b"x" * (MAX_COMMAND_BYTES + 1))
    await node.propose(b"x" * MAX_COMMAND_BYTES)
    assert machine.commands == [b"x" * MAX_COMMAND_BYTES]


async def test_ten_thousand_proposals_are_bounded_and_all_completed(bench: Bench) -> None:
    machine = ListMachine()
    node = await bench.started(machine, max_pending_bytes=1_000_000)
    answers = await propose_all(node, [b"%05d" % n for n in range(10_000)])
    busy = [answer for answer in answers if isinstance(answer, BrokerBusy)]
    done = [answer for answer in answers if not isinstance(answer, Exception)]
    assert len(busy) + len(done) == 10_000
    assert 1000 < len(done) <= 2000
    assert machine.commands == [b"%05d" % n for n in range(len(done))]
    await node.propose(b"room again")


async def test_a_cancelled_proposal_is_not_withdrawn_and_frees_its_slot(bench: Bench) -> None:
    machine = ListMachine()
    node = await bench.started(machine, max_pending_bytes=2100)
    for _ in range(20):
        task = asyncio.ensure_future(node.propose(b"x" * 1000))
        await asyncio.sleep(0)
        task.cancel()
        await asyncio.wait([task])
        await node.barrier()
    assert machine.commands == [b"x" * 1000] * 20


# -- barrier and subscribers ------------------------------------------------------------------------------


async def test_a_barrier_waits_for_earlier_proposals(bench: Bench) -> None:
    machine = ListMachine()
    node = await bench.started(machine)
    assert await node.barrier() == node.applied_index()
    proposals = [asyncio.ensure_future(node.propose(b"%d" % n)) for n in range(100)]
    await asyncio.sleep(0)
    index = await node.barrier()
    assert len(machine.commands) == 100
    assert index == node.applied_index()
    await asyncio.gather(*proposals)


async def test_subscribers_are_notified_in_order_before_the_proposer(bench: Bench) -> None:
    machine = ListMachine()
    node = bench.node(machine)
    heard: list[tuple[str, int, Any]] = []
    node.subscribe(lambda index, result: heard.append(("first", index, result)))
    node.subscribe(lambda index, result: heard.append(("second", index, result)))
    await node.start()
    answers = []
    for n in range(5):
        answers.append(await node.propose(b"%d" % n))
        assert heard[-1] == ("second", answers[-1].index, answers[-1].result)
    assert heard == [(who, answer.index, answer.result) for answer in answers for who in ("first", "second")]


async def test_a_subscriber_added_before_start_receives_replayed_entries(bench: Bench) -> None:
    node = await bench.started()
    await propose_all(node, [b"a", b"b", b"c"])
    await node.take_snapshot()
    after = [await node.propose(b"d"), await node.propose(b"e")]
    await node.stop()
    again = bench.node(ListMachine())
    heard: list[tuple[Any, ...]] = []
    again.subscribe(lambda index, result: heard.append((index, result)), lambda index: heard.append((index,)))
    await again.start()
    assert heard == [(after[0].index - 1,), (after[0].index, 4), (after[1].index, 5)]


# -- restart ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("snapshots", [0, 1, 3])
async def test_a_restart_keeps_the_state(bench: Bench, snapshots: int) -> None:
    machine = ListMachine()
    node = await bench.started(machine)
    for n in range(12):
        await node.propose(b"%d" % n)
        if snapshots and n % (12 // snapshots) == 2:
            await node.take_snapshot()
    await node.stop()
    for _ in range(2):
        again = ListMachine()
        node = await bench.started(again)
        assert again.applied == machine.applied
        assert node.applied_index() == machine.applied[-1][0]
        assert (again.restored_at > 0) == (snapshots > 0)
        await node.stop()
    assert bench.failures == []


async def test_an_automatic_snapshot_shortens_startup(bench: Bench) -> None:
    machine = ListMachine()
    node = await bench.started(machine, snapshot_bytes=20_000)
    for n in range(20):
        await propose_all(node, [b"%d.%d" % (n, m) for m in range(100)])
    await node.stop()
    again = ListMachine()
    await bench.started(again)
    assert again.applied == machine.applied
    assert again.restored_at > 500  # Out of 2000: a Raft group does not wait for this node's disk.


async def test_proposals_continue_while_a_snapshot_is_taken(bench: Bench) -> None:
    machine = ListMachine()
    node = await bench.started(machine)
    await propose_all(node, [b"%d" % n for n in range(100)])
    taken = asyncio.gather(*(node.take_snapshot() for _ in range(3)))
    answers = await propose_all(node, [b"+%d" % n for n in range(100)])
    await taken
    assert not [answer for answer in answers if isinstance(answer, Exception)]
    await node.stop()
    again = ListMachine()
    await bench.started(again)
    assert again.applied == machine.applied


async def test_an_index_is_never_used_twice(bench: Bench) -> None:
    seen: list[int] = []
    for round_ in range(4):
        node = await bench.started()
        seen += [(await node.propose(b"%d" % round_)).index for _ in range(3)]
        if round_ % 2:
            await node.take_snapshot()
        await node.stop()
    assert seen == sorted(set(seen))


@ONLY_SINGLE
async def test_a_missing_required_directory_is_refused(bench: Bench) -> None:
    with pytest.raises(CorruptState, match="restore"):
        await bench.started(create=False)


# -- stopping ---------------------------------------------------------------------------------------------


async def test_before_start_and_after_stop_nothing_is_accepted(bench: Bench) -> None:
    node = bench.node(ListMachine())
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


async def test_stop_completes_all_pending_proposals(bench: Bench) -> None:
    """Confirmed proposals survive a restart, and all others report an unknown outcome."""
    machine = ListMachine()
    node = await bench.started(machine)
    proposals = [asyncio.ensure_future(node.propose(b"%d" % n)) for n in range(1000)]
    barrier = asyncio.ensure_future(node.barrier())
    await asyncio.sleep(0)
    await asyncio.wait_for(asyncio.gather(node.stop(), node.stop()), TIMEOUT)
    answers = await asyncio.wait_for(asyncio.gather(*proposals, barrier, return_exceptions=True), TIMEOUT)
    assert all(isinstance(answer, OutcomeUnknown) for answer in answers if isinstance(answer, BaseException))
    again = ListMachine()
    await bench.started(again)
    assert again.commands == [b"%d" % n for n in range(len(again.commands))]
    assert len(again.commands) >= sum(not isinstance(answer, BaseException) for answer in answers[:-1])
    assert bench.failures == []


# -- failing ----------------------------------------------------------------------------------------------


async def test_a_machine_that_raises_stops_the_node_loudly(bench: Bench) -> None:
    machine = ListMachine()
    machine.poison = b"poison"
    node = await bench.started(machine)
    answers = await propose_all(node, [b"good", b"poison", b"behind"])
    assert answers[0].result == 1
    assert [type(answer) for answer in answers[1:]] == [OutcomeUnknown, OutcomeUnknown]
    assert machine.commands == [b"good"]
    assert len(bench.failures) == 1
    assert "breaks its promise" in bench.failures[0].message
    assert not node.is_leader()
    with pytest.raises(FlyqError, match="breaks its promise"):
        await node.propose(b"more")
    await asyncio.wait_for(node.stop(), TIMEOUT)
    with pytest.raises(FlyqError, match="breaks its promise"):
        await bench.started(machine)
    healed = ListMachine()
    await bench.started(healed)
    assert healed.commands == [b"good", b"poison", b"behind"]


async def test_a_subscriber_that_raises_stops_the_node_loudly(bench: Bench) -> None:
    node = await bench.started()

    def broken(index: int, result: Any) -> None:
        raise KeyError("a subscriber")

    node.subscribe(broken)
    assert (await node.propose(b"a")).result == 1
    assert [type(error) for error in bench.failures] == [FlyqError]
    assert "a subscriber" in bench.failures[0].message
    with pytest.raises(FlyqError):
        await node.propose(b"b")


@pytest.mark.parametrize("kind", ["append", "sync"])
async def test_a_failing_disk_stops_the_node_once(sim_bench: Bench, kind: str) -> None:
    """RF2: pending proposals end as unknown, nothing is retried."""
    machine = ListMachine()
    node = await sim_bench.started(machine)
    await node.propose(b"before")
    fs = sim_bench.fs
    assert isinstance(fs, SimFileSystem)
    async with own_disk_decides(node):
        fs.fail(kind, 1, path="journal")
        answers = await propose_all(node, [b"%d" % n for n in range(50)])
    assert {type(answer) for answer in answers} == {OutcomeUnknown}
    with pytest.raises(StorageFailed):
        await node.propose(b"more")
    with pytest.raises(StorageFailed):
        await node.barrier()
    assert [type(error) for error in sim_bench.failures] == [StorageFailed]
    count = fs.operations
    await asyncio.wait_for(node.stop(), TIMEOUT)
    assert fs.operations == count
    assert machine.commands == [b"before"]


async def test_a_snapshot_that_cannot_be_written_stops_the_node(sim_bench: Bench) -> None:
    node = await sim_bench.started()
    await node.propose(b"a")
    fs = sim_bench.fs
    assert isinstance(fs, SimFileSystem)
    fs.fail("rename", 1, path="snapshot")
    with pytest.raises(StorageFailed):
        await node.take_snapshot()
    assert [type(error) for error in sim_bench.failures] == [StorageFailed]


async def test_a_full_disk_refuses_proposals_until_space_is_freed(sim_bench: Bench) -> None:
    machine = ListMachine()
    node = await sim_bench.started(machine)
    await node.propose(b"before")
    fs = sim_bench.fs
    assert isinstance(fs, SimFileSystem)
    fs.limit_space(1000)
    answers = await propose_all(node, [b"x" * 1000 for _ in range(30)])
    assert {type(answer) for answer in answers} == {StorageFull}
    with pytest.raises(StorageFull):
        await node.take_snapshot()
    with contextlib.suppress(StorageFull):  # Some implementations write an entry for a barrier.
        await node.barrier()
    fs.limit_space(None)
    assert (await node.propose(b"after")).index == node.applied_index()
    await node.stop()
    again = ListMachine()
    await sim_bench.started(again)
    assert again.applied == machine.applied
    assert again.commands == [b"before", b"after"]
    assert sim_bench.failures == []


@pytest.mark.parametrize("seed", range(12))
async def test_a_power_loss_during_proposals_loses_no_confirmed_entry(sim_bench: Bench, seed: int) -> None:
    fs = sim_bench.fs
    assert isinstance(fs, SimFileSystem)
    confirmed: list[bytes] = []
    proposed: list[bytes] = []
    for life in range(4):
        machine = ListMachine()
        node = await sim_bench.started(machine, snapshot_bytes=2000)
        assert machine.commands[: len(confirmed)] == confirmed
        assert machine.commands == [c for c in proposed if c in machine.commands]
        confirmed = list(machine.commands)
        fs.crash_at(5 + (seed * 7 + life * 13) % 60)
        for round_ in range(100):
            commands = [b"%d-%d-%d" % (life, round_, n) for n in range(4)]
            proposed += commands
            answers = await propose_all(node, commands)
            assert all(isinstance(answer, (Applied, FlyqError, SimulatedCrash)) for answer in answers)
            confirmed += [c for c, a in zip(commands, answers, strict=True) if isinstance(a, Applied)]
            if not all(isinstance(answer, Applied) for answer in answers):
                break  # The power has failed, so calls now raise `SimulatedCrash`.
        else:
            pytest.fail("the crash never came")
        await node.stop()
        fs.crash()
