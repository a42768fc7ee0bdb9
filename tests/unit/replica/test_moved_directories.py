"""The effect of reassignments on a broker's partition directories (A7)."""

import pytest

from flyq.metadata.commands import commands as c
from flyq.metadata.image.delta import delta_between
from flyq.model.errors import StorageFull
from flyq.replica.local_logs import LocalLogs
from flyq.storage.datadir.manifest import Manifest
from tests.support.replica.manager import Moving, append
from tests.support.timeouts import LONG_SECONDS


@pytest.fixture
async def cluster(tmp_path):
    made = Moving(tmp_path)
    async with made.running() as manager:
        await append(manager.get(made.id), b"first")
    yield made
    assert made.fatal == []


@pytest.mark.parametrize("topic_deleted", [False, True])
async def test_a_broker_that_was_down_needs_only_the_latest_image(cluster, topic_deleted):
    cluster.move(2)
    if topic_deleted:
        cluster.apply(c.DeleteTopic(cluster.id.topic_id))
    async with cluster.running():
        assert not list(cluster.directory.rglob("*.log"))


async def test_a_removal_replayed_at_startup_deletes_nothing(cluster, monkeypatch):
    first, away, back = cluster.image, cluster.move(2), cluster.move(1)
    open_logs = LocalLogs.open

    async def open_then_replay(logs, image):
        await open_logs(logs, image)
        logs.apply(away, delta_between(first, away))
        logs.apply(back, delta_between(away, back))

    monkeypatch.setattr(LocalLogs, "open", open_then_replay)
    async with cluster.running(known=first) as manager:
        await manager.wait_applied(LONG_SECONDS)
        assert manager.get(cluster.id).log_end_offset == 1


async def test_metadata_rolled_back_to_a_removal_quarantines(cluster):
    away = cluster.move(2)
    cluster.move(1)
    async with cluster.running() as manager:
        await append(manager.get(cluster.id), b"only here")
    cluster.image = away
    async with cluster.running():
        [segment] = cluster.directory.glob("quarantine/**/*.log")
        assert b"only here" in segment.read_bytes()


@pytest.mark.parametrize("disk_full", [False, True])
async def test_a_late_deletion_never_hits_the_log_that_moved_back(cluster, monkeypatch, disk_full):
    def full(*arguments):
        raise StorageFull

    async with cluster.running() as manager:
        with monkeypatch.context() as patch:
            if disk_full:
                patch.setattr(Manifest, "remove", full)
            for broker in (2, 1, 2, 1):
                cluster.move(broker)
            await manager.wait_applied(LONG_SECONDS)
            await manager.housekeeping()
            assert (cluster.id in manager.offline) == disk_full
        await manager.housekeeping()
        assert (await append(manager.get(cluster.id), b"second")).base_offset == 0
        await manager.housekeeping()
    [segment] = cluster.directory.rglob("*.log")
    assert b"second" in segment.read_bytes()
