"""A replica that moved away is deleted only if it cannot be the last copy of its records (A11)."""

import asyncio

import pytest
from msgspec.structs import force_setattr

from flyq.host.os_filesystem import OsFileSystem
from flyq.metadata.commands import commands as c
from flyq.model.errors import RequestTimedOut, StorageFailed, StorageFull
from flyq.model.feature_levels import HIGHEST_LEVEL
from flyq.replica.core.peer_restarts import PeerRestarts
from flyq.replica.removed_replicas import shared_end
from flyq.storage.datadir.peer_digests import write_peer_digests
from flyq.storage.datadir.set_aside import find_tails
from flyq.storage.manager import LogManager
from tests.support.replica.manager import Moving, append
from tests.support.storage.running_copy import copy_running
from tests.support.timeouts import LONG_SECONDS


class Removed(Moving):
    """The replica has two records. `leader` responds for broker 2, and has only the first."""

    error = leader = None

    async def call(self, peer, method, body, timeout):
        if self.error is not None:
            raise self.error
        return await self.leader.local_logs.removed_replicas.respond(1, body, memoryview(b""))

    def move_and_restart(self):
        self.move(2)
        self.apply(c.RegisterBroker(2, 3, b"m" * 16, {}, level=HIGHEST_LEVEL))

    def on_disk(self):
        tails = find_tails(OsFileSystem(), str(self.directory))
        return (self.directory / "orders-0").exists(), [(tail.first_offset, tail.end_offset) for tail in tails]


@pytest.fixture
async def cluster(tmp_path, monkeypatch):
    made, other = Removed(tmp_path / "removed"), Moving(tmp_path / "leader")
    async with made.running() as manager:
        await append(manager.get(made.id), b"first")
        copy_running(made.directory, other.directory)
        await append(manager.get(made.id), b"second")
    restarts = PeerRestarts(1)
    restarts.accept(made.image, made.image.partition(made.id), 1)
    write_peer_digests(OsFileSystem(), str(made.directory), restarts.digests)

    async def no_housekeeping(*arguments):
        await asyncio.Event().wait()

    made.peer_call = other.peer_call = made.call
    monkeypatch.setattr("flyq.replica.manager.run_housekeeping", no_housekeeping)
    async with other.running() as made.leader:
        yield made
    assert made.fatal == []


@pytest.mark.parametrize(
    ("other", "expected"),
    [
        ([(0, 0), (2, 5)], 9),
        ([(0, 0), (2, 5), (3, 7)], 7),
        ([(0, 0), (1, 3)], 3),
        ([(0, 2)], 5),
        ([(4, 0)], 0),
        ([], 0),
    ],
)
def test_shared_end(other, expected):
    assert shared_end([(0, 0), (2, 5), (3, 9)], other, 9) == expected


async def test_without_another_restart_even_a_longer_log_is_deleted_at_once(cluster):
    known = cluster.image
    cluster.move(2)
    async with cluster.running(known=known):
        assert cluster.on_disk() == (False, [])


@pytest.mark.parametrize("running", [False, True])
@pytest.mark.parametrize(("value", "kept"), [(None, [(1, 2)]), (b"second", []), (b"reused epoch", [(0, 2)])])
async def test_only_what_the_leader_lacks_is_kept(cluster, value, kept, running):
    known = cluster.image
    if value:
        await append(cluster.leader.get(cluster.id), value)
    if not running:
        cluster.move_and_restart()
    async with cluster.running(known=known) as manager:
        if running:
            cluster.move_and_restart()
            await manager.wait_applied(LONG_SECONDS)
        await manager.housekeeping()
        assert cluster.on_disk() == (False, kept)


@pytest.mark.parametrize("fault", [RequestTimedOut(), StorageFailed(), "full disk"])
async def test_the_log_stays_until_it_is_compared_or_its_topic_is_deleted(cluster, fault, monkeypatch):
    def full(*arguments):
        raise StorageFull

    cluster.move_and_restart()
    if fault == "full disk":
        monkeypatch.setattr(LogManager, "keep_tail", full)
    cluster.error = fault if isinstance(fault, Exception) else None
    for deleted in False, True:
        async with cluster.running() as manager:
            if deleted:
                cluster.apply(c.DeleteTopic(cluster.id.topic_id))
            await manager.housekeeping()
            assert cluster.on_disk() == (not deleted, [])


async def test_a_replica_that_moves_back_waits_for_the_comparison(cluster):
    cluster.move_and_restart()
    async with cluster.running() as manager:
        cluster.apply(c.ReassignPartitions([c.PartitionTarget(*cluster.id, [1])]))
        await manager.wait_applied(LONG_SECONDS)
        assert cluster.id in manager.offline
        await manager.housekeeping()
        assert (manager.local(cluster.id).log_end_offset, cluster.on_disk()) == (0, (True, [(1, 2)]))


async def test_a_log_that_cannot_be_read_is_quarantined(cluster):
    cluster.move_and_restart()
    [segment] = cluster.directory.glob("orders-0/*.log")
    segment.write_bytes(segment.read_bytes().replace(b"first", b"wrong"))
    async with cluster.running() as manager:
        await manager.housekeeping()
        assert manager.local_logs.log_dirs.quarantined and list(cluster.directory.glob("quarantine/**/*.log"))


async def test_a_recovery_without_a_restart_keeps_the_tail(cluster):
    known = cluster.image
    state = cluster.move(2).partition(cluster.id)
    force_setattr(state, "recovery_epoch", state.leader_epoch)
    async with cluster.running(known=known) as manager:
        await manager.housekeeping()
        assert cluster.on_disk() == (False, [(1, 2)])
