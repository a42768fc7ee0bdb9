"""Names at their limits, directories that cannot be changed, and lost metadata, on a real file system."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

import flyq
from flyq.app.broker import Broker
from flyq.app.config import BrokerConfig, BrokerSection, ListenSection, StorageSection
from flyq.broker.monitoring.health import not_healthy
from flyq.cli.dev import empty_data_directory
from flyq.client.api import Client
from flyq.host.os_filesystem import OsFileSystem
from flyq.model import limits
from flyq.model.errors import CorruptState, PartitionOffline
from flyq.model.index_fields import MAX_FIELD_TEXT
from flyq.model.settings.topic_config import TOPIC_CONFIG_KEYS, TopicConfig, field_name
from tests.support.storage.running_copy import copy_running
from tests.support.waiting import until

pytestmark = pytest.mark.slow

LONGEST = "x" * limits.MAX_TOPIC_NAME


@asynccontextmanager
async def running(data: Path) -> AsyncIterator[tuple[Broker, Client]]:
    config = BrokerConfig(
        broker=BrokerSection(data_dir=str(data)),
        listen=ListenSection(port=0),
        storage=StorageSection(housekeeping_interval_ms=50, reserve_bytes=0),
    )
    async with asyncio.timeout(60), Broker(config) as broker, flyq.connect(f"127.0.0.1:{broker.port}") as client:
        yield broker, client
        assert broker.core.failure is None


def health(broker: Broker) -> dict[str, str]:
    return {code: text for code, text in not_healthy(broker.core.facts()) if code != "disk-full"}


async def send(client: Client, topic: str, value: bytes, partition: int = 0) -> int:
    async with client.producer() as producer:
        return (await producer.send_and_wait(topic, value, key=b"key", partition=partition)).offset


async def create(client: Client, topic: str, partitions: int = 1) -> None:
    """Create a topic whose last partition holds the topic's name."""
    await client.admin.create_topics({topic: {"num_partitions": partitions}})
    await send(client, topic, topic.encode(), partitions - 1)


async def first_value(client: Client, topic: str, group: str | None = None) -> bytes | None:
    async with client.consumer(topic, group_id=group, auto_offset_reset="earliest") as consumer:
        return (await anext(aiter(consumer))).value


@pytest.fixture
def data(tmp_path: Path) -> Path:
    return tmp_path / "data"


def names(data: Path, pattern: str = "*") -> list[str]:
    return [path.name for path in data.glob(pattern)]


async def test_long_and_similar_names_survive_restart_and_deletion(data: Path) -> None:
    topics = {LONGEST: 11, LONGEST[:-1] + "y": 11, LONGEST.upper(): 1, "orders": 1, "Orders": 2, "a-0.new": 1, "...": 1}
    async with running(data) as (_, client):
        for topic, partitions in topics.items():
            await create(client, topic, partitions)
    assert len({name.lower() for name in names(data)}) == len(names(data))
    async with running(data) as (broker, client):
        for topic in topics:
            assert await first_value(client, topic) == topic.encode()
        assert await first_value(client, LONGEST, "/" * limits.MAX_GROUP_ID) == LONGEST.encode()
        await client.admin.delete_topics(topics)
    async with running(data) as (broker, _):
        assert not health(broker)
        assert not names(data, "[!_]*/partition.meta")


RANGES = {
    "segment.bytes": (limits.MIN_SEGMENT_BYTES, limits.MAX_SEGMENT_BYTES),
    "min.cleanable.dirty.ratio": (0, 1),
    "index.interval.bytes": (64, limits.GIB),
    "index.interval.records": (1, 10**9),
    "flush.messages": (1, 10**12),
    "flush.max.unflushed.bytes": (limits.MIB, 64 * limits.GIB),
    "max.message.bytes": (limits.KIB, limits.MAX_BATCH_BYTES),
    "min.insync.replicas": (1, 5),
    "share.delay.ms": (10**15, 0),  # reversed, because a delay needs the timestamp type that the minimums use
    **dict.fromkeys(("segment.ms", "index.interval.ms", "flush.ms"), (1, 10**15)),
    **dict.fromkeys(("min.compaction.lag.ms", "delete.retention.ms", "file.delete.delay.ms"), (0, 10**15)),
    **dict.fromkeys(("retention.bytes", "retention.ms", "max.compaction.lag.ms"), (0, 10**18)),
    **dict.fromkeys(("message.timestamp.before.max.ms", "message.timestamp.after.max.ms"), (0, 2**63 - 1)),
}


def test_every_numeric_setting_has_a_range() -> None:
    assert set(RANGES) == {k for k in TOPIC_CONFIG_KEYS if not isinstance(getattr(TopicConfig(), field_name(k)), str)}


@pytest.mark.parametrize("end", [0, 1], ids=["minimum", "maximum"])
async def test_settings_at_their_limits(data: Path, end: int, caplog: pytest.LogCaptureFixture) -> None:
    common = {key: str(values[end]) for key, values in RANGES.items()}
    common["message.timestamp.type"] = "CreateTime" if end else "LogAppendTime"  # limits of 0 refuse all others
    common["cleanup.policy"] = "compact,delete"
    common["index.secondary"] = "key," + "header:../".ljust(MAX_FIELD_TEXT, "h")
    topics = {
        "bytes": {"flush.policy": "group", "index.strategy": "sparse-bytes"},
        "records": {"flush.policy": "os", "index.strategy": "sparse-records", "segment.bytes": "4096"},
        "time": {"flush.policy": "interval", "index.strategy": "sparse-time", "segment.bytes": "4096"},
    }
    for first in (0, 8):
        async with running(data) as (broker, client):
            for topic, configs in topics.items():
                if not first:
                    await client.admin.create_topics({topic: {"num_partitions": 1, "configs": common | configs}})
                assert [await send(client, topic, bytes(800)) for _ in range(8)] == list(range(first, first + 8))
            await broker.core._partitions.housekeeping()
            assert not health(broker)
    assert not [record for record in caplog.records if record.levelname in ("ERROR", "CRITICAL")]


async def test_a_partition_that_cannot_be_created_is_offline_until_it_can(data: Path) -> None:
    async with running(data) as (broker, client):
        (data / "orders-1").write_text("not a directory")
        with pytest.raises(PartitionOffline, match="orders-1"):
            await client.admin.create_topics({"orders": {"num_partitions": 4}})
    async with running(data) as (broker, client):
        assert [partition.partition for partition in broker.core.offline] == [1]
        assert "Not a directory" in health(broker)["offline"]
        assert await send(client, "orders", b"value", 3) == 0
        (data / "orders-1").unlink()
        await until(lambda: not health(broker))
        assert await send(client, "orders", b"value", 1) == 0


async def test_groups_work_while_the_offsets_log_cannot_be_created(data: Path) -> None:
    async with running(data) as (broker, client):
        (data / "__consumer_offsets-0").touch()
        await create(client, "orders")
        assert await first_value(client, "orders", "group") == b"orders"
    async with running(data) as (broker, client):
        assert "__consumer_offsets-0" in health(broker)["offline"]
        (data / "__consumer_offsets-0").unlink()
        await until(lambda: not health(broker))


async def test_a_directory_that_cannot_be_removed_is_reported(data: Path, tmp_path: Path) -> None:
    async with running(data) as (broker, client):
        await create(client, "orders", 3)
    (data / "orders-0").rename(tmp_path / "elsewhere")
    (data / "orders-0").symlink_to(tmp_path / "elsewhere")
    async with running(data) as (broker, client):
        await client.admin.delete_topics(["orders"])
        await until(lambda: "removal-failed" in health(broker) and len(names(data, "orders*")) == 1)
        await create(client, "orders")
    async with running(data) as (broker, client):
        [link] = names(data, "*.removed")
        assert link in health(broker)["removal-failed"]
        (data / link).unlink()
        await until(lambda: not health(broker))
        assert await first_value(client, "orders") == b"orders"


async def roll_back_metadata(data: Path, current: Path) -> None:
    """Leave `data` with a `raft/` that has the topic `old` but not `new`, and move the real one to `current`."""
    async with running(data) as (_, client):
        await create(client, "old")
        copy_running(data / "raft", data / "copy")
        await create(client, "new")
    (data / "raft").rename(current)
    (data / "copy").rename(data / "raft")


async def test_older_metadata_is_refused_until_the_current_one_is_back(data: Path, tmp_path: Path) -> None:
    await roll_back_metadata(data, tmp_path / "current")
    for _ in range(3):
        with pytest.raises(CorruptState, match="metadata is older"):
            async with running(data):
                pass
    shutil.rmtree(data / "raft")
    (tmp_path / "current").rename(data / "raft")
    async with running(data) as (broker, client):
        assert not health(broker)
        assert await first_value(client, "new") == b"new"


async def test_a_log_with_a_newer_epoch_is_offline_until_the_metadata_catches_up(data: Path, tmp_path: Path) -> None:
    async with running(data) as (_, client):
        await create(client, "orders")
    shutil.copytree(data / "raft", tmp_path / "copy")
    for _ in range(2):
        async with running(data) as (_, client):
            await send(client, "orders", b"later")
    shutil.rmtree(data / "raft")
    (tmp_path / "copy").rename(data / "raft")
    (data / "metadata.accept-older").touch()
    async with running(data) as (broker, client):
        assert "leader epoch 5, but the metadata has only reached 3" in health(broker)["offline"]
    async with running(data) as (broker, client):
        assert await send(client, "orders", b"next") == 3


async def test_quarantined_data_is_restored_as_the_runbook_says(data: Path, tmp_path: Path) -> None:
    await roll_back_metadata(data, tmp_path / "current")
    (data / "metadata.accept-older").touch()
    async with running(data) as (broker, client):
        assert not (data / "metadata.accept-older").exists()
        assert await first_value(client, "old") == b"old"
        await create(client, "new")
        await client.admin.delete_topics(["new"])
        await client.admin.create_topics({"new": {"num_partitions": 1}})
    async with running(data) as (broker, client):
        assert "quarantine/1/new-0" in health(broker)["quarantined"]
    for name in ("raft", "checkpoint", "new-0"):
        (data / name).rename(tmp_path / name)
    (tmp_path / "current").rename(data / "raft")
    (data / "quarantine/1/new-0").rename(data / "new-0")
    (data / "metadata.accept-older").touch()
    async with running(data) as (broker, client):
        assert not health(broker)
        for topic in ("old", "new"):
            assert await first_value(client, topic) == topic.encode()
            assert await send(client, topic, b"more") == 1
    empty_data_directory(OsFileSystem(), str(data))
    assert names(data) == [".lock"]
