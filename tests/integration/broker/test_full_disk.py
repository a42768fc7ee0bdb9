"""A standalone broker starts and deletes topics on a full disk."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

import flyq
from flyq.app.config import StorageSection
from flyq.model.errors import StorageFull, TopicExists
from flyq.model.limits import KIB, MIB
from tests.integration.broker.conftest import Rig
from tests.support.sim_filesystem import SimFileSystem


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
