"""What a standalone node guarantees beyond the conformance suite."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import gc
import random
import sys
import threading

import pytest
from pysyncobj.dns_resolver import DnsCachingResolver

from flyq.host.filesystem import DiskUsage
from flyq.model.errors import ConfigError, CorruptState, FlyqError, ForeignFolder, StorageFull
from flyq.model.limits import GIB
from flyq.raft.interfaces import Applied
from flyq.raft.journal_format import KIND_COMMAND, Entry, scan
from flyq.raft.machine_types import AppendGroup, Step
from flyq.raft.standalone import StandaloneNode
from flyq.raft.store.member_store import MemberStore
from flyq.raft.store.store import StandaloneStore, check_mode
from tests.support.clock import ManualClock
from tests.support.raft.list_machine import ListMachine, propose_all
from tests.support.raft.standalone import DIRECTORY, running, stored
from tests.support.storage.sim_filesystem import SimFileSystem, SimulatedCrash


@pytest.fixture
def fs() -> SimFileSystem:
    disk = SimFileSystem(1)
    disk.make_dirs("/data")
    return disk


def write_without_noops(fs: SimFileSystem, *, snapshot: bool = False, clean: bool = True) -> None:
    """Commands a and b, as the first release stored them."""
    store = StandaloneStore(fs, DIRECTORY, "c", 0)
    store.load(create=True)
    store.execute(AppendGroup(0, 0, (Entry(1, 1, KIND_COMMAND, b"a"), Entry(2, 1, KIND_COMMAND, b"b"))))
    if snapshot:
        store.save_snapshot(1, 1, b"1 a\n")
    if clean:
        store.close()
    fs.kill()


async def test_nothing_commits_without_the_library(fs: SimFileSystem, monkeypatch: pytest.MonkeyPatch) -> None:
    async with running(fs) as node:
        with monkeypatch.context() as patch:
            patch.setattr("pysyncobj.SyncObj._onTick", lambda *args: None)
            before = node.status().commit
            first = asyncio.ensure_future(node.propose(b"a"))
            await node.driver.until(lambda: node.status().durable > before)
            commit = node.status().commit
        await asyncio.gather(first, node.propose(b"b"))
    assert commit == before


async def test_restarts_keep_term_1_and_write_no_term_file(fs: SimFileSystem) -> None:
    """The first release appends in term 1 and refuses a term file, so a rollback depends on both."""
    for _ in range(3):
        async with running(fs) as node:
            await node.propose(b"a")
    assert sorted(fs.list_dir(DIRECTORY)) == ["hints", "journal", "marker"]
    assert {entry.term for entry in scan(fs.read_bytes(f"{DIRECTORY}/journal"), "journal").entries} == {1}


@pytest.mark.slow
@pytest.mark.parametrize("snapshot", [False, True])
@pytest.mark.parametrize("clean", [False, True])
@pytest.mark.parametrize("power_cut", [False, True])
async def test_a_crash_at_any_step_of_the_first_run_on_old_files_loses_nothing(
    fs: SimFileSystem, snapshot: bool, clean: bool, power_cut: bool
) -> None:
    write_without_noops(fs, snapshot=snapshot, clean=clean)
    step, finished = 0, False
    while not finished:
        step += 1
        disk = fs.fork(step)
        disk.crash_at(step)
        allowed = [[b"a", b"b"], [b"a", b"b", b"c"]]
        with contextlib.suppress(FlyqError, SimulatedCrash):
            async with running(disk) as node:
                await node.propose(b"c")
                del allowed[0]
                await node.take_snapshot()
            finished = True
        disk.crash_at(None)
        (disk.crash if power_cut else disk.kill)()
        assert await stored(disk) in allowed
        assert step < 200
    assert step > 20


async def test_it_starts_leads_and_passes_barriers_on_a_full_disk(fs: SimFileSystem) -> None:
    write_without_noops(fs)
    fs.limit_space(0)
    async with running(fs) as node:
        assert node.is_leader()
        with pytest.raises(StorageFull):
            await node.propose(b"refused")
        assert await node.barrier() == 2
        fs.limit_space(None)
        await node.take_snapshot()
        assert fs.exists(f"{DIRECTORY}/snapshot")
        await node.propose(b"c")
    assert await stored(fs) == [b"a", b"b", b"c"]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
async def test_commands_refused_during_a_write_never_take_effect(
    fs: SimFileSystem, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    monkeypatch.setattr(fs, "disk_usage", lambda path: DiskUsage(GIB, GIB))  # a quota does not show there
    rng = random.Random(seed)
    confirmed: list[tuple[int, bytes]] = []

    async def propose_many(node: StandaloneNode, task: int) -> None:
        for n in range(60):
            if rng.random() < 0.05:
                fs.fail("write_at", 1, errno.ENOSPC, "journal")
            for _ in range(rng.randrange(20)):
                await asyncio.sleep(0)
            command = b"%d-%d" % (task, n)
            with contextlib.suppress(StorageFull):
                confirmed.append(((await node.propose(command)).index, command))
            await node.barrier()

    async with running(fs, machine := ListMachine(), snapshot_bytes=2000) as node:
        await asyncio.gather(*(propose_many(node, task) for task in range(8)))
    assert 0 < len(confirmed) < 8 * 60
    assert machine.applied == sorted(confirmed)
    fs.crash("lose")
    assert await stored(fs) == machine.commands


async def test_a_suspend_during_a_write_fails_nothing(
    fs: SimFileSystem, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "flyq.raft")
    clock, resumed, execute = ManualClock(), threading.Event(), StandaloneStore.execute

    def execute_later(store: StandaloneStore, step: Step) -> None:
        resumed.wait(20)
        execute(store, step)

    async with running(fs, clock=clock) as node:
        monkeypatch.setattr(StandaloneStore, "execute", execute_later)
        proposal = asyncio.ensure_future(node.propose(b"a"))
        await node.driver.until(lambda: node.status().pending_proposals == 1)
        clock.advance(7 * 86_400)
        node.driver.turn()
        resumed.set()
        assert node.is_leader()
        assert isinstance(await proposal, Applied)
        await node.propose(b"b")
    assert caplog.messages == []


@pytest.mark.slow
async def test_applied_commands_take_no_memory(fs: SimFileSystem) -> None:
    blocks = []
    async with running(fs, machine := ListMachine()) as node:
        for _ in range(6):
            await propose_all(node, [b"%d" % n for n in range(1000)])
            machine.applied.clear()
            gc.collect()
            blocks.append(sys.getallocatedblocks())
    assert blocks[-1] - blocks[1] < 4000, "less than one object per command"


@pytest.mark.parametrize("lost", ["", "marker", "journal", "snapshot"])
def test_a_standalone_directory_is_recognised_even_if_incomplete(fs: SimFileSystem, lost: str) -> None:
    write_without_noops(fs, snapshot=True)
    if lost:
        fs.unlink(f"{DIRECTORY}/{lost}")
    with pytest.raises(ConfigError, match="belongs to a standalone broker"):
        check_mode(fs, "/data", standalone=False)


def test_a_member_is_not_taken_for_standalone_after_a_crash_in_its_first_start(fs: SimFileSystem) -> None:
    for step in range(1, 30):
        disk = fs.fork(step)
        disk.crash_at(step)
        with contextlib.suppress(SimulatedCrash):
            MemberStore(disk, DIRECTORY, "c", 0).load_member()
        disk.crash_at(None)
        disk.crash()
        check_mode(disk, "/data", standalone=False)
        assert not MemberStore(disk, DIRECTORY, "c", 0).load_member().full_member


async def test_a_member_without_its_term_file_is_recognised_by_a_later_term(fs: SimFileSystem) -> None:
    store = MemberStore(fs, DIRECTORY, "c", 0)
    store.initialise()
    store.load_member()
    store.execute(AppendGroup(0, 0, (Entry(1, 2, KIND_COMMAND, b"a"),)))
    fs.unlink(f"{DIRECTORY}/term")
    check_mode(fs, "/data", standalone=False)
    with pytest.raises(ForeignFolder, match="member of a cluster"):
        await stored(fs)
    with pytest.raises(CorruptState, match=r"term is missing.*if all other brokers"):
        MemberStore(fs, DIRECTORY, "c", 0).load_member()


async def test_a_snapshot_is_written_during_the_first_proposal_after_a_full_disk(fs: SimFileSystem) -> None:
    write_without_noops(fs)
    fs.limit_space(0)
    async with running(fs) as node:
        fs.limit_space(None)
        await asyncio.gather(node.propose(b"c"), node.take_snapshot())
        assert fs.exists(f"{DIRECTORY}/snapshot")
    assert await stored(fs) == [b"a", b"b", b"c"]


async def test_the_applications_random_sequence_is_unchanged(fs: SimFileSystem) -> None:
    before = random.getstate()
    async with running(fs) as node:
        await node.propose(b"a")
    assert random.getstate() == before


async def test_the_applications_pysyncobj_dns_settings_are_unchanged(
    fs: SimFileSystem, monkeypatch: pytest.MonkeyPatch
) -> None:
    resolver = DnsCachingResolver(cacheTime=1, failCacheTime=2)
    resolver.setPreferredAddrFamily(None)
    monkeypatch.setattr("pysyncobj.dns_resolver._g_resolver", resolver)
    before = vars(resolver).copy()
    async with running(fs):
        assert vars(resolver) == before


@pytest.mark.parametrize("power_cut", [False, True])
def test_a_member_is_not_taken_for_standalone_after_a_crash_in_cluster_init(fs: SimFileSystem, power_cut: bool) -> None:
    for step in range(1, 40):
        disk = fs.fork(step)
        disk.crash_at(step)
        with contextlib.suppress(SimulatedCrash):
            MemberStore(disk, DIRECTORY, "c", 0).initialise()
        disk.crash_at(None)
        (disk.crash if power_cut else disk.kill)()
        check_mode(disk, "/data", standalone=False)
        if not (finished := disk.exists(f"{DIRECTORY}/marker")):
            MemberStore(disk, DIRECTORY, "c", 0).initialise()
        assert MemberStore(disk, DIRECTORY, "c", 0).load_member().full_member
    assert finished


def test_a_missing_term_file_in_term_one_is_reported_with_both_causes(fs: SimFileSystem) -> None:
    store = MemberStore(fs, DIRECTORY, "c", 0)
    store.initialise()
    store.load_member()
    store.execute(AppendGroup(0, 0, (Entry(1, 1, KIND_COMMAND, b"a"),)))
    fs.unlink(f"{DIRECTORY}/term")
    with pytest.raises(ConfigError, match=r"standalone broker.*cluster member that lost /data/raft/term"):
        check_mode(fs, "/data", standalone=False)


async def test_an_idle_node_does_not_report_a_stalled_writer(fs: SimFileSystem) -> None:
    async with running(fs, clock=(clock := ManualClock())) as node:
        await propose_all(node, [b"a"])
        await node._writer.call(lambda: None)
        clock.advance(60)
        node._require_driver().engine.tick()  # the driver would treat the jump as a pause and reset the stall timer
        assert not node.status().writer_stalled


async def test_the_journal_grows_by_half_of_a_large_snapshot_before_the_next(fs: SimFileSystem) -> None:
    async def snapshots_after(node: StandaloneNode, commands: int) -> int:
        taken = set()
        for _ in range(commands):
            await node.propose(b"x" * 1000)
            await node.barrier()
            taken.add(node._snapshot_task)
        return len(taken - {None})

    async with running(fs) as node:
        await node.propose(b"x" * 40_000)
        await node.take_snapshot()
    async with running(fs, snapshot_bytes=2000) as node:
        assert await snapshots_after(node, 10) == 0
        assert await snapshots_after(node, 25) == 1
