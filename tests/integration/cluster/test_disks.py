"""A corrupt or full disk under one replica is detected and reported, and the replica recovers from the others."""

from __future__ import annotations

import contextlib
import errno
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.clusters.cluster import Node, ProcessCluster
from tests.support.clusters.replica_logs import directories
from tests.support.clusters.traffic import Traffic
from tests.support.storage.loop_disk import LoopDisk, require_privileges

pytestmark = pytest.mark.slow

DISK_MIB = 96


def first_segment(node: Node) -> Path:
    """Of the node's one partition."""
    (directory,) = directories(node.data).values()
    return min(directory.glob("*.log"))


def flip_a_byte(file: Path, at: int) -> None:
    """As a disk does that forgets."""
    with file.open("r+b") as disk:
        disk.seek(at)
        byte = disk.read(1)
        disk.seek(at)
        disk.write(bytes([byte[0] ^ 0x40]))


async def is_healthy(cluster: ProcessCluster, node: Node) -> None:
    """Nothing needs attention any more."""

    async def healthy() -> bool:
        return (await node.get("/healthz"))[0] == 200

    await cluster.until(healthy, f"{node!r} is healthy again", 20)


async def test_damage_on_a_running_leader_is_found_and_refetched(cluster: ProcessCluster) -> None:
    """S5: a read detects the corruption; the replica is dropped, and one that has the record leads."""
    async with Traffic(cluster, partitions=1) as traffic:
        await traffic.acknowledged(50)
        leader = await cluster.leader(traffic.topic)
        flip_a_byte(first_segment(leader), 100)
        await traffic.verify()  # its last reader begins at 0
        log_text = leader.log.read_text()
        assert "is damaged" in log_text and "set aside" in log_text, log_text
        assert "flyq_log_damaged_copies_total 1" in (await leader.get("/metrics", timeout=30))[1]
        assert await cluster.leader(traffic.topic) is not leader
        await is_healthy(cluster, leader)


async def test_damage_in_flushed_data_of_a_killed_follower_is_found_at_startup(cluster: ProcessCluster) -> None:
    """S4: not a torn tail, and so the replica is quarantined and fetched again."""
    async with Traffic(cluster, partitions=1) as traffic:
        follower = cluster.others(await cluster.leader(traffic.topic))[0]
        await traffic.acknowledged(50)
        await follower.kill()
        flip_a_byte(first_segment(follower), 100)
        await follower.start()
        await cluster.in_sync()
        assert "flyq_log_damaged_copies_total 1" in (await follower.get("/metrics", timeout=30))[1]
        await traffic.verify()
        await is_healthy(cluster, follower)


@pytest.mark.extended
async def test_a_repaired_replica_that_leads_again_is_healthy(cluster: ProcessCluster) -> None:
    """No health check runs between the repair and the election."""
    async with Traffic(cluster, partitions=1) as traffic:
        node = await cluster.leader(traffic.topic)
        await traffic.acknowledged(50)
        await node.kill()
        await cluster.leader(traffic.topic, excluding=[node])
        flip_a_byte(first_segment(node), 100)
        await node.launch()
        await cluster.in_sync()
        await (await cluster.client()).admin.elect_leaders(traffic.tps)
        await cluster.leader(traffic.topic, excluding=cluster.others(node))
        await traffic.verify()
        await node.ready()
        assert "the intact batches are kept" in node.log.read_text()
        assert "damaged-data" not in (await node.get("/healthz", timeout=30))[1]


async def test_damage_in_unread_data_is_found_and_refetched(cluster: ProcessCluster) -> None:
    """S5: in a sealed segment of a follower, by the scrub alone."""
    async with Traffic(cluster, partitions=1, configs={"segment.bytes": "64KiB"}) as traffic:
        await traffic.fill(500, 1000)
        follower = cluster.others(await cluster.leader(traffic.topic))[0]
        follower.settings["FLYQ_STORAGE__SCRUB_INTERVAL_MS"] = "500"
        assert await follower.stop() == 0
        await follower.start()
        await cluster.in_sync()
        assert "flyq_log_damaged_copies_total 0" in (await follower.get("/metrics", timeout=30))[1]
        flip_a_byte(first_segment(follower), 100)

        async def replaced() -> bool:
            return "flyq_log_damaged_copies_total 1" in (await follower.get("/metrics", timeout=30))[1]

        await cluster.until(replaced, "the damaged copy is set aside")
        assert "scrub of traffic-0" in follower.log.read_text()
        await cluster.in_sync()
        await traffic.verify()
        await is_healthy(cluster, follower)


async def test_a_missing_segment(cluster: ProcessCluster) -> None:
    async with Traffic(cluster, partitions=1) as traffic:
        follower = cluster.others(await cluster.leader(traffic.topic))[0]
        await traffic.acknowledged(50)
        assert await follower.stop() == 0
        first_segment(follower).unlink()
        await follower.start()
        await cluster.in_sync()
        await traffic.verify()


@pytest.mark.parametrize("call", ["write", "sync"])
async def test_a_disk_failure_on_the_leader_does_not_fail_producers(cluster: ProcessCluster, call: str) -> None:
    """S3: it stops. To its producers that is a change of leaders: they send again what it may have taken."""
    async with Traffic(cluster, partitions=1) as traffic:
        leader = await cluster.leader(traffic.topic)
        leader.expect_running = False
        leader.inject_disk_fault(f"{call} {errno.EIO}")
        assert await leader.wait_for_exit() == 1
        leader.inject_disk_fault()
        await traffic.acknowledged(50)
        await leader.start()
        await traffic.verify()
        assert not traffic.errors, traffic.errors[0]


async def test_a_follower_at_its_quota_reports_it_and_recovers(cluster: ProcessCluster) -> None:
    async with Traffic(cluster, partitions=1) as traffic:
        follower = cluster.others(await cluster.leader(traffic.topic))[0]
        follower.inject_disk_fault(f"write {errno.EDQUOT}")
        await cluster.until(lambda: "inodes and quotas" in follower.log.read_text(), "the refusal is logged")
        await traffic.acknowledged(50)
        assert "disk-full" in (await follower.get("/healthz", timeout=30))[1]
        follower.inject_disk_fault()
        await cluster.in_sync()
        await traffic.verify()
        await is_healthy(cluster, follower)


@pytest.mark.heavy
async def test_writes_continue_when_every_disk_is_slow(cluster: ProcessCluster) -> None:
    nodes = cluster.nodes.values()

    async def all_reported() -> bool:
        return "flyq_cluster_brokers_impaired 3" in str([await node.get("/metrics", timeout=30) for node in nodes])

    async with Traffic(cluster, senders=1, rate=5) as traffic:
        for node in nodes:
            node.inject_disk_fault("slow 0.8")
        await cluster.until(all_reported, "every broker is impaired", 90)
        await traffic.acknowledged(10)
        assert await all_reported()
        for node in nodes:
            node.inject_disk_fault()
        await traffic.verify()
        assert not traffic.errors, traffic.errors[0]


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[LoopDisk]:
    require_privileges("mkfs.ext4", "mount", "umount")
    made = LoopDisk(tmp_path, DISK_MIB)
    made.mount()
    yield made
    made.unmount()


def fill_up(filler_file: Path) -> None:
    """Until there is no room for another byte."""
    with contextlib.suppress(OSError), filler_file.open("wb", buffering=0) as file:
        size = 1 << 20
        while size:
            try:
                file.write(bytes(size))
            except OSError:
                size //= 2
    with contextlib.suppress(OSError), filler_file.open("ab", buffering=0) as file:
        while True:
            file.write(b"x")


@pytest.mark.privileged
@pytest.mark.parametrize("leads_raft", [False, True], ids=["raft-follower", "raft-leader"])
async def test_a_full_disk(disk: LoopDisk, tmp_path: Path, leads_raft: bool) -> None:
    """L2, S7: its broker stops leading and falls behind, the others go on; with room again it catches up."""
    made = ProcessCluster(tmp_path / "cluster")
    node = made.nodes[2]
    node.data = Path(disk.directory) / "data"
    shutil.copytree(node.directory / "data", node.data)
    node.settings["FLYQ_BROKER__DATA_DIR"] = str(node.data)
    async with made as cluster:
        async with Traffic(cluster) as traffic:
            await cluster.make_raft_leader(node if leads_raft else made.nodes[1])
            await cluster.in_sync()
            filler_file = Path(disk.directory) / "ballast"
            fill_up(filler_file)

            async def leads_nothing() -> bool:
                partitions = await cluster.partitions()
                return bool(partitions) and all(p.leader not in (None, 2) for p in partitions.values())

            await cluster.until(leads_nothing, "the node with the full disk leads nothing")
            await traffic.acknowledged(100)
            assert node.running
            filler_file.unlink()
            await cluster.in_sync()
            await traffic.verify()
        await made.stop()


@pytest.mark.extended
@pytest.mark.privileged
async def test_retention_frees_the_disk_of_a_follower(disk: LoopDisk, tmp_path: Path) -> None:
    """S7: the leader has room, and for its own disk would wait until the whole segment can be deleted."""
    made = ProcessCluster(tmp_path / "cluster", settings={"FLYQ_STORAGE__HOUSEKEEPING_INTERVAL_MS": "200"})
    node = made.nodes[2]
    node.data = Path(disk.directory) / "data"
    shutil.copytree(node.directory / "data", node.data)
    node.settings["FLYQ_BROKER__DATA_DIR"] = str(node.data)
    async with made as cluster:
        client = await cluster.client()
        spec = {"num_partitions": 1, "replication_factor": 3, "configs": {"retention.bytes": "64MiB"}}
        await client.admin.create_topics({"t": spec})
        async with client.producer() as producer:
            for _ in range(96):
                await producer.send_and_wait("t", bytes(1 << 19))
        await cluster.in_sync()
        fill_up(Path(disk.directory) / "filler")

        async def is_full() -> bool:
            return (await client.admin.describe_brokers())[2].disk_full

        async def has_room() -> bool:
            return not await is_full()

        await cluster.until(is_full, "the disk is full")
        await cluster.leader("t", excluding=[node])
        await client.admin.alter_configs("t", {"retention.bytes": "36MiB"})
        await cluster.until(has_room, "retention has freed space")
        assert all(replica.log.log_start_offset <= 24 for replica in await client.admin.describe_logs(["t"]))
        await made.stop()
