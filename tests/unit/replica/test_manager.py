"""Partitions follow metadata: created, deleted, reconfigured, opened again after a restart (B1)."""

from __future__ import annotations

import asyncio
import errno
import os
from pathlib import Path

import pytest

from flyq.host.os_filesystem import OsFile, OsFileSystem
from flyq.metadata.commands.commands import (
    AddPartitions,
    AlterClusterConfigs,
    AlterTopicConfigs,
    BrokerEndpoint,
    CreateTopic,
    DeleteTopic,
    RegisterBroker,
    UncleanRecover,
)
from flyq.metadata.image.image import MetadataImage
from flyq.model.errors import (
    BrokerShuttingDown,
    PartitionOffline,
    RequestTimedOut,
    StorageFailed,
    StorageFull,
    UnknownPartition,
    UnknownTopicId,
)
from flyq.model.feature_levels import HIGHEST_LEVEL
from flyq.model.ids import PartitionId
from flyq.records.builder import build_batch
from flyq.records.header import iter_headers
from flyq.records.message import Message
from flyq.storage.datadir.manifest import Manifest
from flyq.storage.datadir.markers import Marker
from flyq.storage.log.log import Log
from tests.support.replica.manager import BROKER, NOW, Cluster, append


async def test_topics_come_and_go_and_come_again(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path)
    async with cluster.running() as manager:
        first = cluster.create("orders")
        ids = [PartitionId(first, 0), PartitionId(first, 1)]
        await manager.wait_until_serving(ids, 5)
        assert (await append(manager.get(ids[0]), b"old")).base_offset == 0
        with pytest.raises(UnknownPartition, match="0 to 1"):
            manager.get(PartitionId(first, 2))
        cluster.apply(DeleteTopic(first))
        second = cluster.create("orders")
        await manager.wait_until_removed(ids, 5)
        await manager.wait_until_serving([PartitionId(second, 0)], 5)
        assert (await append(manager.get(PartitionId(second, 0)), b"new")).base_offset == 0
        with pytest.raises(UnknownTopicId):
            manager.get(ids[0])
    assert not cluster.fatal


@pytest.mark.parametrize("clean", [True, False])
async def test_everything_is_there_after_a_restart(tmp_path: Path, clean: bool) -> None:
    cluster = Cluster(tmp_path)
    async with cluster.running(clean) as manager:
        topic = cluster.create("orders", 3)
        await manager.wait_until_serving([PartitionId(topic, p) for p in range(3)], 5)
        for p in range(3):
            for _ in range(p + 1):
                await append(manager.get(PartitionId(topic, p)), b"x")
    async with cluster.running() as manager:
        assert [manager.get(PartitionId(topic, p)).high_watermark for p in range(3)] == [1, 2, 3]
        assert (await append(manager.get(PartitionId(topic, 0)), b"y")).base_offset == 1


async def test_changes_made_while_the_broker_was_down(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path)
    async with cluster.running() as manager:
        gone, kept = cluster.create("gone"), cluster.create("kept")
        await manager.wait_until_serving([PartitionId(kept, 1)], 5)
        await manager.wait_until_serving([PartitionId(gone, 1)], 5)
    cluster.apply(DeleteTopic(gone))
    fresh = cluster.create("fresh")
    cluster.apply(AddPartitions(kept, 4, 2))
    async with cluster.running() as manager:
        await manager.wait_until_serving([PartitionId(kept, p) for p in range(4)], 5)
        assert manager.get(PartitionId(fresh, 0)).log_end_offset == 0
        with pytest.raises(UnknownTopicId):
            manager.get(PartitionId(gone, 0))
        assert not [name for name in OsFileSystem().list_dir(str(tmp_path)) if name.startswith("gone")]


async def test_logs_of_topics_missing_from_the_startup_metadata(tmp_path: Path) -> None:
    """R7, B1: a broker may start with older metadata than it had when it was killed; its logs are no less its own."""
    cluster = Cluster(tmp_path)
    older = cluster.image
    async with cluster.running(clean=False) as manager:
        topic, gone = cluster.create("orders", 1), cluster.create("gone", 1)
        await manager.wait_until_serving([PartitionId(topic, 0), PartitionId(gone, 0)], 5)
        await append(manager.get(PartitionId(topic, 0)), b"kept")
    cluster.apply(DeleteTopic(gone))
    async with cluster.running(known=older) as manager:
        assert not manager.offline
        assert manager.get(PartitionId(topic, 0)).log_end_offset == 1
        assert not [name for name in OsFileSystem().list_dir(str(tmp_path)) if name.startswith("gone")]


async def test_configuration_reaches_running_partitions(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path)
    async with cluster.running() as manager:
        topic = cluster.create("orders", 1, segment_bytes="4096", index_strategy="per-batch")
        partition_id = PartitionId(topic, 0)
        await manager.wait_until_serving([partition_id], 5)
        for _ in range(10):
            await append(manager.get(partition_id), bytes(1000))
        cluster.apply(AlterTopicConfigs(topic, {"index.strategy": "sparse-bytes", "retention.bytes": "4096"}, ()))
        await manager.wait_applied(5)
        partition = manager.get(partition_id)
        await manager.housekeeping()
        assert partition.log_start_offset > 0
        while partition.log.stale_segments():
            before = partition.log.stale_segments()
            await manager.housekeeping()
            assert partition.log.stale_segments() < before
        *sealed, active = partition.describe().segments
        assert sealed
        assert all(segment.index_tag.startswith("sparse") for segment in sealed)
        assert active.index_tag.startswith("sparse"), "a strategy holds in a new segment, at once"


async def test_an_ordered_rebuild_begins_at_once(tmp_path: Path) -> None:
    """The next round of housekeeping would be in an hour."""
    cluster = Cluster(tmp_path)
    async with cluster.running() as manager:
        partition_id = PartitionId(cluster.create("orders", 1, segment_bytes="4096"), 0)
        await manager.wait_until_serving([partition_id], 5)
        for _ in range(10):
            await append(manager.get(partition_id), bytes(1000))
        for _ in range(2):  # the first order does not use up the way of the second
            assert manager.get(partition_id).rebuild_indexes() > 0
            async with asyncio.timeout(30):
                while manager.get(partition_id).log.stale_segments():  # noqa: ASYNC110 - workers build them
                    await asyncio.sleep(0.001)


async def test_a_lost_directory_is_damage_and_never_a_new_empty_log(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path)
    async with cluster.running() as manager:
        topic = cluster.create("orders")
        await manager.wait_until_serving([PartitionId(topic, 0), PartitionId(topic, 1)], 5)
    OsFileSystem().remove_tree(f"{tmp_path}/orders-0")
    async with cluster.running() as manager:
        with pytest.raises(PartitionOffline, match="orders-0 is missing"):
            manager.get(PartitionId(topic, 0))
        assert manager.get(PartitionId(topic, 1)).log_end_offset == 0


async def test_creation_is_retried_after_a_full_disk(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path)
    async with cluster.running() as manager:
        logs = manager._logs
        create, full = logs.create_many, True

        def maybe(wanted: object) -> object:
            if full:
                raise StorageFull("the disk is full")
            return create(wanted)  # type: ignore[arg-type]

        logs.create_many = maybe  # type: ignore[method-assign,assignment]
        topic = cluster.create("orders", 1)
        with pytest.raises(PartitionOffline, match="the disk is full"):
            await manager.wait_until_serving([PartitionId(topic, 0)], 5)
        with pytest.raises(PartitionOffline, match="the disk is full"):
            manager.get(PartitionId(topic, 0))
        full = False
        await manager.housekeeping()
        assert not manager.offline
        assert manager.get(PartitionId(topic, 0)).log_end_offset == 0


async def test_waiting_ends_with_its_time_or_with_the_broker(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path)
    async with cluster.running() as manager:
        with pytest.raises(RequestTimedOut):
            await manager.wait_until_serving([PartitionId(99, 0)], 0.01)
        waiting = asyncio.ensure_future(manager.wait_until_serving([PartitionId(99, 0)], 60))
        await asyncio.sleep(0)
    with pytest.raises(BrokerShuttingDown):
        await waiting


async def test_defaults_of_the_brokers_file_reach_the_logs(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path)
    cluster.topic_defaults = {"segment.bytes": "8192", "flush.ms": "7"}
    topic = cluster.create("orders", 1, flush_ms="9")
    async with cluster.running() as manager:
        config = manager.get(PartitionId(topic, 0)).config
        assert (config.segment_bytes, config.flush_ms) == (8192, 9)
        cluster.apply(AlterClusterConfigs({"segment.bytes": "16384"}))
        await manager.wait_applied(5)
        assert manager.get(PartitionId(topic, 0)).config.segment_bytes == 16384


async def test_every_start_leads_in_a_new_epoch(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path)
    topic = cluster.create("orders", 1)
    epochs = []
    for incarnation in (2, 3):
        nonce = bytes([incarnation]) * 8
        known = cluster.image.brokers[BROKER]
        incarnations = [(known.incarnation, known.nonce), (incarnation, nonce)]
        cluster.apply(RegisterBroker(BROKER, incarnation, nonce, {}, None, incarnations, level=HIGHEST_LEVEL))
        async with cluster.running() as manager:
            partition = manager.get(PartitionId(topic, 0))
            epochs.append(partition.leader_epoch)
            await append(partition, b"x")
            assert partition.log.leader_epochs.latest == partition.leader_epoch
    assert epochs[0] < epochs[1]


# -- S3, S5: what an earlier incarnation recorded about its replicas ---------------------------------------


def begin_incarnation(cluster: Cluster) -> MetadataImage:
    """Register with the contents of the marker files in the data directory."""
    next_incarnation = 1 + cluster.image.brokers[BROKER].incarnation
    reported = {
        name: Marker(OsFileSystem(), str(cluster.directory), name, []).partitions for name in ("damaged", "lossy")
    }
    known = cluster.image.brokers[BROKER]
    tried = [(known.incarnation, known.nonce), (next_incarnation, bytes([next_incarnation]) * 16)]
    cluster.apply(
        RegisterBroker(
            BROKER, next_incarnation, bytes([next_incarnation]) * 16, {"client": BrokerEndpoint("127.0.0.1", 1)},
            tried=tried, damaged=[*map(tuple, reported["damaged"])], lossy=[*map(tuple, reported["lossy"])],
            level=HIGHEST_LEVEL,
        )
    )  # fmt: skip
    return cluster.image


@pytest.fixture
def of_two(tmp_path: Path) -> tuple[Cluster, PartitionId]:
    """A cluster of two brokers, and a partition that both have."""
    cluster = Cluster(tmp_path)
    cluster.apply(RegisterBroker(2, 1, b"m" * 16, {"client": BrokerEndpoint("127.0.0.1", 2)}, level=HIGHEST_LEVEL))
    return cluster, PartitionId(cluster.apply(CreateTopic("orders", 1, 2, {}, 0)), 0)


def put_unflushed(log: Log) -> None:
    """In the page cache alone."""
    data = build_batch([Message(b"value")], now_ms=NOW)
    log.begin_epoch(1)
    if not log.ready_to_append(len(data), NOW):
        log.prepare_append(len(data), NOW)
    log.append(data, list(iter_headers(data)), 1, NOW)


async def test_a_replica_marked_by_a_failed_flush_is_fetched_again(of_two: tuple[Cluster, PartitionId]) -> None:
    """It opens as if nothing were wrong: the page cache still has what the disk may not."""
    cluster, partition = of_two
    async with cluster.running(clean=False) as manager:
        await manager.wait_until_serving([partition], 5)
        put_unflushed(manager.get(partition).log)
        await manager.record_disk_failure()
    state = begin_incarnation(cluster).partition(partition)
    assert state is not None and (state.leader, state.isr) == (2, (2,))
    async with cluster.running() as manager:
        assert {p.id: p.log.log_end_offset for p in manager.partitions} == {partition: 0}
        assert [path.name for path in (cluster.directory / "set-aside").iterdir()] == ["orders-0.1"]
    assert not (cluster.directory / "damaged").exists()


async def test_a_corrupt_sole_replica_waits_for_an_operator_once(tmp_path: Path) -> None:
    """The damage lies where opening a log does not look."""
    cluster = Cluster(tmp_path)
    partition = PartitionId(cluster.create("orders", 1), 0)
    async with cluster.running() as manager:
        await manager.wait_until_serving([partition], 5)
        for value in (b"first", b"second", b"third"):
            await append(manager.get(partition), value)
        manager.get(partition).log.roll()
        manager._logs.mark_damaged([partition])
    file = tmp_path / "orders-0" / f"{0:020}.log"
    file.write_bytes(file.read_bytes().replace(b"second", b"SECOND"))
    begin_incarnation(cluster)
    async with cluster.running() as manager:
        with pytest.raises(PartitionOffline, match="orders-0 was damaged, or its disk failed"):
            manager.get(partition)
        state = cluster.image.partition(partition)
        assert state is not None and state.leader is None
        cluster.apply(
            UncleanRecover(*partition, state.leader_epoch, state.partition_epoch, BROKER, 2, "me", "it is all there is")
        )
        await manager.wait_applied(5)
        await manager.wait_until_serving([partition], 5)
        assert manager.get(partition).log.log_end_offset == 1
    begin_incarnation(cluster)
    async with cluster.running() as manager:
        await manager.wait_until_serving([partition], 5)
        assert manager.get(partition).log.log_end_offset == 1


@pytest.mark.parametrize("policy", ["interval", "os"])
async def test_the_last_flush_of_a_clean_stop_fails(
    policy: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = Cluster(tmp_path)
    partition = PartitionId(cluster.create("orders", 1, flush_policy=policy, flush_ms="3600000"), 0)
    flush = OsFile.sync

    def fail(file: OsFile) -> None:
        if file.path.endswith(".log"):
            raise OSError(errno.EIO, "broken", file.path)
        flush(file)

    with pytest.raises(StorageFailed, match="broken"):
        async with cluster.running() as manager:
            await manager.wait_until_serving([partition], 5)
            await append(manager.get(partition), b"value")
            monkeypatch.setattr(OsFile, "sync", fail)
    assert Marker(OsFileSystem(), str(tmp_path), "lossy", []).partitions == {partition}


async def test_the_first_flush_after_a_crash_fails(
    of_two: tuple[Cluster, PartitionId], monkeypatch: pytest.MonkeyPatch
) -> None:
    """No later start could detect it: every replica is suspect, and a sole replica is marked lossy."""
    cluster, partition = of_two
    topic = cluster.create("alone", 2)
    [alone] = [s.id for s in cluster.image.topics_by_id[topic].partitions if s.replicas == (BROKER,)]
    async with cluster.running(clean=False):
        pass

    def fail(fs: OsFileSystem, path: str) -> None:
        raise OSError(errno.EIO, "broken")

    monkeypatch.setattr(OsFileSystem, "sync_all", fail)
    with pytest.raises(StorageFailed, match="broken"):
        async with cluster.running():
            pass
    for name, reported in {"damaged": {partition}, "lossy": {partition, alone}}.items():
        assert Marker(OsFileSystem(), str(cluster.directory), name, []).partitions == reported


async def test_a_full_disk_does_not_keep_a_broker_with_deleted_topics_from_starting(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = Cluster(tmp_path)
    topic = cluster.create("orders", 1)
    async with cluster.running():
        pass
    cluster.apply(DeleteTopic(topic))

    def full(manifest: Manifest, partitions: object) -> None:
        raise OSError(errno.ENOSPC, "full")

    with monkeypatch.context() as patch:
        patch.setattr(Manifest, "remove", full)
        async with cluster.running() as manager:
            assert (tmp_path / "orders-0").exists()
            patch.undo()
            await manager.housekeeping()
            assert not (tmp_path / "orders-0").exists()


# -- metadata that does not match the directories ---------------------------------------------------------


async def write_orders(directory: Path, created_ms: int = 1) -> PartitionId:
    cluster = Cluster(directory)
    partition = PartitionId(cluster.apply(CreateTopic("orders", 1, 1, {}, created_ms)), 0)
    async with cluster.running() as manager:
        await append(manager.get(partition), b"original")
    return partition


def holds_original(directory: Path) -> bool:
    return b"original" in (directory / f"{0:020}.log").read_bytes()


@pytest.mark.parametrize("name", ["orders", "other"])
@pytest.mark.parametrize("when", ["created before the start", "deleted before the start", "created later"])
async def test_a_topic_that_reuses_an_id_never_gets_the_old_data(tmp_path: Path, name: str, when: str) -> None:
    partition = await write_orders(tmp_path)
    cluster, create = Cluster(tmp_path), CreateTopic(name, 1, 1, {}, 2)
    if when != "created later":
        assert cluster.apply(create) == partition.topic_id
    if when == "deleted before the start":
        cluster.apply(DeleteTopic(partition.topic_id))
    async with cluster.running() as manager:
        assert manager.local_logs.log_dirs.quarantined == ["quarantine/1/orders-0"]
        assert not manager.partitions
        if when == "created later":
            cluster.apply(create)
            await manager.wait_until_serving([partition], 5)
            assert manager.get(partition).log_end_offset == 0
        if when != "deleted before the start":
            cluster.apply(DeleteTopic(partition.topic_id))
            await manager.wait_applied(5)
        assert holds_original(tmp_path / "quarantine/1/orders-0")
        (tmp_path / "quarantine/1/orders-0").rename(tmp_path / "archive")
        await manager.housekeeping()
        assert not manager.local_logs.log_dirs.quarantined


async def test_a_directory_that_cannot_be_quarantined_is_left_alone(tmp_path: Path) -> None:
    await write_orders(tmp_path)
    (tmp_path / "quarantine").touch()
    cluster = Cluster(tmp_path)
    async with cluster.running() as manager:
        assert manager.local_logs.log_dirs.quarantined == ["orders-0"]
        topic = cluster.create("orders", 1)
        await manager.wait_applied(5)
        assert list(manager.offline) == [PartitionId(topic, 0)]
        cluster.apply(DeleteTopic(topic))
        await manager.wait_applied(5)
        (tmp_path / "quarantine").unlink()
        await manager.housekeeping()
    assert holds_original(tmp_path / "quarantine/1/orders-0")
    assert not cluster.fatal


async def test_a_directory_without_a_creation_time_is_adopted_once(tmp_path: Path) -> None:
    await write_orders(tmp_path, created_ms=0)
    for created_ms, quarantined in ((5, False), (5, False), (6, True)):
        cluster = Cluster(tmp_path)
        cluster.apply(CreateTopic("orders", 1, 1, {}, created_ms))
        async with cluster.running() as manager:
            assert bool(manager.local_logs.log_dirs.quarantined) == quarantined


async def test_a_replica_with_a_newer_epoch_is_quarantined(of_two: tuple[Cluster, PartitionId]) -> None:
    cluster, partition = of_two
    async with cluster.running() as manager:
        log = manager.local(partition).log
        log.begin_epoch(9)
        data = build_batch([Message(b"original")], now_ms=NOW)
        log.prepare_append(len(data), NOW)
        log.append(data, list(iter_headers(data)), 9, NOW)
    async with cluster.running() as manager:
        assert "leader epoch 9" in manager.offline[partition].message
    assert holds_original(cluster.directory / "quarantine/1/orders-0")


async def test_replicas_start_in_slices_between_which_their_topic_may_be_deleted(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("flyq.host.concurrency.pacing.ITEMS_PER_TURN", 1)
    cluster = Cluster(tmp_path)
    async with cluster.running() as manager:
        doomed, kept = cluster.create("doomed", 6), cluster.create("kept", 3)
        await manager.directory.until(lambda: bool(manager.partitions))
        assert len(manager.partitions) < 6
        cluster.apply(DeleteTopic(doomed))
        await manager.wait_applied(60)
        expected = {PartitionId(kept, number) for number in range(3)}
        assert set(manager.driver.engine.replicas) == set(manager.context.logs.logs) == expected
    async with cluster.running() as manager:
        assert {partition.id for partition in manager.partitions} == expected and not cluster.fatal


async def test_queued_topic_changes_share_their_flushes(tmp_path: Path, monkeypatch) -> None:
    cluster, flushed = Cluster(tmp_path), []
    async with cluster.running() as manager:
        old = [cluster.create(name, 1) for name in "abc"]
        await manager.wait_applied(30)
        sync_dir = OsFileSystem.sync_dir
        monkeypatch.setattr(OsFileSystem, "sync_dir", lambda fs, path: (flushed.append(path), sync_dir(fs, path)))
        cluster.apply(DeleteTopic(cluster.create("a-short-lived", 1)))
        for name, topic_id in zip("abc", old, strict=True):
            cluster.apply(DeleteTopic(topic_id))
            new = cluster.create(name, 1)
        await manager.wait_until_serving([PartitionId(new, 0)], 30)
        # Two for all deletions, one for the new manifest, and two for each new directory.
        assert flushed.count(str(tmp_path)) == 9
        assert sorted(partition.log.identity.topic for partition in manager.partitions) == ["a", "b", "c"]
    assert sorted(entry.name for entry in os.scandir(tmp_path) if entry.is_dir()) == ["a-0", "b-0", "c-0"]
    assert not cluster.fatal
