"""Moves a topic's records to the remote store at offsets that a test chooses, which the planner would not."""

from __future__ import annotations

import secrets
from collections.abc import Iterable
from pathlib import Path

import aiohttp
import pytest
from prometheus_client.parser import text_string_to_metric_families
from prometheus_client.samples import Sample

import flyq
from flyq.app.broker import Broker
from flyq.app.config import StorageSection
from flyq.metadata.commands.remote_commands import AddRemoteObject
from flyq.model.remote_log import RemoteObject, object_name
from flyq.records.object_format import ObjectWriter
from flyq.replica.partition import Partition
from tests.support.kafka.listener import kafka_broker
from tests.support.waiting import until

BOTH_TIERS = pytest.mark.parametrize(
    "tiered", [False, pytest.param(True, marks=pytest.mark.slow)], ids=["local", "tiered"]
)
"""Overrides a module's fixture `tiered`, whose other fixtures then use `tiered_broker` and `evict`."""


def tiered_broker(directory: Path) -> Broker:
    """Like `kafka_broker`, with the store `directory / "store"`."""
    (store := directory / "store").mkdir(parents=True, exist_ok=True)
    storage = StorageSection(reserve_bytes=0, remote_url=str(store), housekeeping_interval_ms=50)
    return kafka_broker(directory, storage=storage)


def partitions_of(broker: Broker, topic: str) -> list[Partition]:
    return sorted((it for it in broker.core._partitions.partitions if it.topic == topic), key=lambda it: it.id)


async def enable_tiering(broker: Broker, topic: str) -> None:
    async with flyq.connect(broker.address) as client:
        await client.admin.alter_configs(topic, {"remote.storage.enable": True, "index.secondary": ""})
    await until(lambda: all(it.remote_log is not None for it in partitions_of(broker, topic)), "the remote logs")


async def upload(broker: Broker, partition: Partition, end: int, block_bytes: int) -> None:
    """Upload one object, with the batches that end at or below `end`, if there are any."""
    remote, log = partition.remote_log, partition.log
    writer = ObjectWriter(block_bytes, remote.unmarked)
    end = min(end, log.last_stable_offset)
    while (offset := max(remote.end, writer.next_offset)) < end and len(data := log.read(offset, 1 << 20, end).data):
        writer.add(data, log.is_aborted)
    if writer.size:
        made, now_ms = writer.finish(), partition.now().wall_ms
        sizes = made.size, made.index_size
        row = RemoteObject(remote.end, made.next_offset, made.max_timestamp, now_ms, *sizes, secrets.randbits(63))
        await partition._context.remote.store.put(object_name(remote.prefix, row), made.data)
        fields = remote.prefix, tuple(row), made.epochs, made.transactional, made.unmarked
        await propose(broker, AddRemoteObject(*partition.id, partition.leader_epoch, *fields))
        await until(lambda: partition.remote_log.end == row.end)


async def propose(broker: Broker, command: AddRemoteObject) -> None:
    await broker.core._running.tiered._propose(command)


async def raise_local_start(partition: Partition, offset: int) -> None:
    await until(lambda: partition.replica.leader.serving)
    partition.replica.leader.move_start(offset, partition.now())
    partition._driver.execute_outputs()
    await until(lambda: partition.local_start_offset >= offset, "the eviction", pause=0.002)


async def evict(broker: Broker, topic: str, object_ends: Iterable[int] = (), block_bytes: int = 1 << 20) -> None:
    """Make the topic tiered, and evict all that is below each partition's last stable offset."""
    await enable_tiering(broker, topic)
    for partition in partitions_of(broker, topic):
        for end in (*object_ends, partition.last_stable_offset):
            await upload(broker, partition, end, block_bytes)
        assert partition.remote_log.end == partition.last_stable_offset > 0
        await raise_local_start(partition, partition.remote_log.end)


async def samples(address: str, *names: str) -> list[Sample]:
    async with aiohttp.ClientSession() as session, session.get(f"http://{address}/metrics") as response:
        families = text_string_to_metric_families(await response.text())
    return [sample for family in families if family.name in names for sample in family.samples]


async def lag_rows(address: str) -> dict[tuple[str, str], list[float]]:
    """Return the lag in records, and in seconds if that is known, by group and topic."""
    rows: dict[tuple[str, str], list[float]] = {}
    for sample in sorted(
        await samples(address, "flyq_consumer_group_lag", "flyq_consumer_group_lag_seconds"), key=lambda it: it.name
    ):
        rows.setdefault((sample.labels["group"], sample.labels["topic"]), []).append(sample.value)
    return rows
