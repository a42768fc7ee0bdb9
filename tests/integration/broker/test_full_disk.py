"""A standalone broker starts and deletes topics on a full disk."""

from __future__ import annotations

import contextlib
import errno
import os
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

import flyq
from flyq.app.config import StorageSection
from flyq.host.os_filesystem import OsFile, OsFileSystem
from flyq.model.errors import FlyqError, StorageFull, TopicExists
from flyq.model.limits import KIB, MIB
from tests.support.brokers.rig import Rig
from tests.support.storage.sim_filesystem import SimFileSystem
from tests.support.waiting import until


@pytest.mark.slow
@pytest.mark.parametrize("restart", [False, True])
@pytest.mark.parametrize("free", [0, 100 * KIB])
async def test_topics_can_be_read_and_deleted(restart: bool, free: int) -> None:
    fs, rig = SimFileSystem(1), Rig("/data")
    rig.config = replace(rig.config, storage=StorageSection(reserve_bytes=2 * MIB))
    await rig.start(fs=fs)
    try:
        for topic in ("keep", "drop"):
            await rig.create(topic)
            await rig.produce(topic, b"a")
        fs.limit_space(free)
        with pytest.raises(StorageFull):
            await rig.create("refused")
        if restart:
            await rig.stop(clean=False)
            await rig.start(fs=fs)
        async with flyq.connect(f"127.0.0.1:{rig.port}") as client:
            await client.admin.delete_topics(["drop"])
        assert list(rig.broker.core.image.topics) == ["keep"]
        assert await rig.values("keep") == [b"a"]
    finally:
        await rig.stop(clean=False)


async def test_creating_an_existing_topic_reports_that_it_exists() -> None:
    """Applications do this at every start, including the consumers that must drain a full broker."""
    fs, rig = SimFileSystem(1), Rig("/data")
    rig.config = replace(rig.config, storage=StorageSection(reserve_bytes=2 * MIB))
    await rig.start(fs=fs)
    try:
        await rig.create("t")
        await rig.stop()
        fs.limit_space(3 * MIB // 2)
        await rig.start(fs=fs)
        with pytest.raises(StorageFull):
            await rig.create("new")
        with pytest.raises(TopicExists):
            await rig.create("t")
    finally:
        await rig.stop(clean=False)


@pytest.mark.parametrize("write", ["append", "journal", "roll", "partition"])
async def test_a_refused_write_is_reported_although_space_is_free(rig, monkeypatch, caplog, write) -> None:
    await rig.create("t", segment_bytes="4096")
    await rig.produce("t", bytes(3000))
    core, is_quota = rig.broker.core, write in ("append", "journal")
    code = errno.EDQUOT if is_quota else errno.ENOSPC
    with monkeypatch.context() as patch:
        for call in [(OsFile, "append"), (OsFile, "write_at")] if is_quota else [(OsFileSystem, "open_append")]:
            patch.setattr(*call, Mock(side_effect=OSError(code, os.strerror(code))))
        if write in ("append", "roll"):
            assert (await rig.produce("t", bytes(3000 if write == "roll" else 1))).error == StorageFull.code
        else:
            with contextlib.suppress(FlyqError):
                await rig.create("refused")
        await until(lambda: core.facts().disk_full)
        assert await core._partitions.context.recheck_disk()
        status, body = await rig.http("/healthz")
        assert status == 503 and os.strerror(code) in str(body) and "inodes and quotas" in caplog.text
    await core._control_plane.consensus.barrier()  # the journal may still be refusing the leader's resignation
    await rig.create("later")
    assert not (await rig.produce("later", b"a")).error and not core.facts().disk_full


async def test_deleting_a_topic_that_did_not_fit_frees_its_directories(rig, monkeypatch, tmp_path) -> None:
    open_append = OsFileSystem.open_append

    def refuse_last_partition(fs, path, **options):
        if "/big-2" in path:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return open_append(fs, path, **options)

    monkeypatch.setattr(OsFileSystem, "open_append", refuse_last_partition)
    with contextlib.suppress(FlyqError):
        await rig.create("big", 3)
    await until((tmp_path / "data/big-0").exists)
    async with flyq.connect(f"127.0.0.1:{rig.port}") as client:
        await client.admin.delete_topics(["big"])
    await until(lambda: not list(tmp_path.glob("data/big-?")))
