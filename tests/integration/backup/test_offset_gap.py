"""With `--offset-gap`, a consumer that keeps the offset of a lost record skips no new one (M20)."""

import asyncio
import re

import pytest

import flyq
from flyq import errors
from flyq.app.config import StorageSection
from flyq.backup.restoring.execution import RestoreRun
from tests.support.backup.applications import application
from tests.support.backup.backups import COMPACTED, ORDERS, admin_command, broker, compact, contents, produce
from tests.support.clusters.cluster import ProcessCluster
from tests.support.kafka.batches import kafka_records
from tests.support.kafka.listener import kafka_broker, raw_client
from tests.support.kafka.readers import sarama_reader
from tests.support.kafka.requests import fetch_request
from tests.support.network.shared_address import SharedAddress
from tests.support.waiting import until

GAP = 2**31 - 1


@pytest.fixture
async def path(tmp_path):
    """A backup with the records a, b and c. The group has read two."""
    async with broker(tmp_path / "source") as source:
        await source.admin.create_topics({"orders": {"configs": COMPACTED}, "empty": {}})
        await produce(source, "abc")
        await source.admin.reset_group_offsets("billing", {ORDERS: 2})
        await source.admin.create_backup(tmp_path / "backups")
    return tmp_path / "backups"


@pytest.fixture
async def target(tmp_path):
    async with kafka_broker(tmp_path) as running, flyq.connect(running.address) as client:
        client.address, client.kafka_address = running.address, running.kafka_address
        yield client


async def offsets(client, topic="orders"):
    return {record.key.decode(): record.offset for record in (await contents(client, topic))[2]}


@pytest.mark.slow
@pytest.mark.parametrize("topic", ["orders", "empty"])
async def test_a_fetch_without_an_epoch_continues_at_the_first_new_record(path, target, topic):
    for standby in True, False:
        await target.admin.restore_backup(path, standby=standby, offset_gap=GAP)
    await produce(target, "uvwxyz", topic=topic)
    async with raw_client(target.kafka_address) as raw:
        response = await raw.call(fetch_request(topic, fetch_offset=5), 11)
    [result] = response.responses[0].partitions
    assert kafka_records(result.records)[0].key == b"u"


@pytest.mark.slow
async def test_groups_queues_compaction_and_backups_pass_the_gap(path, target, tmp_path):
    await target.admin.restore_backup(path, offset_gap=GAP)
    await produce(target, "ade")
    await produce(target, "x", topic="empty")
    async with target.consumer("orders", group_id="billing") as consumer:
        assert [(await consumer.getone()).offset for _ in range(2)] == [2, GAP + 3]
    async with target.worker("empty", group_id="jobs") as worker:
        assert (await anext(aiter(worker))).record.offset == GAP
    await compact(target, 0)
    await target.admin.create_backup(tmp_path / "next")
    async with broker(tmp_path / "third") as third:
        await third.admin.restore_backup(tmp_path / "next", offset_gap=10)
        await produce(third, "f")
        assert await offsets(third) == {"b": 1, "c": 2, "a": GAP + 3, "d": GAP + 4, "e": GAP + 5, "f": GAP + 16}


@pytest.mark.slow
async def test_a_group_that_has_read_everything_starts_after_the_gap(target, tmp_path):
    async with broker(tmp_path / "source") as source:
        await source.admin.create_topics(["orders"])
        await produce(source, "abc")
        await source.admin.reset_group_offsets("billing", {ORDERS: 3})
        for group, finished in ("done", "abc"), ("retrying", "bc"):
            async with source.worker("orders", group_id=group) as worker:
                jobs = aiter(worker)
                for job in [await anext(jobs) for _ in range(3)]:
                    if job.record.key.decode() in finished:
                        await job.accept()
        await source.admin.create_backup(tmp_path / "backups")
    await target.admin.restore_backup(tmp_path / "backups", offset_gap=GAP)
    await produce(target, "d")
    for group, keys in ("billing", "d"), ("done", "d"), ("retrying", "ad"):
        assert (await target.admin.group_lag(group))[ORDERS].records == len(keys)
    async with target.worker("orders", group_id="retrying") as worker:
        jobs = aiter(worker)
        assert {(await anext(jobs)).record.key for _ in range(2)} == {b"a", b"d"}


@pytest.mark.slow
async def test_the_gap_is_not_counted_as_missed_records(path, tmp_path, caplog):
    storage = StorageSection(housekeeping_interval_ms=50)
    async with kafka_broker(tmp_path, storage=storage) as running, flyq.connect(running.address) as target:
        await target.admin.restore_backup(path, offset_gap=GAP, configs={"cleanup.policy": "delete"})
        await target.admin.reset_group_offsets("in-gap", {ORDERS: 5})
        await target.admin.alter_configs("orders", {"retention.ms": 1, "segment.ms": 1000})

        async def is_empty():
            return (await target.admin.list_offsets({ORDERS: "earliest"}))[ORDERS].offset == GAP + 3

        await until(is_empty)
    assert re.findall("had not committed: (.*)", caplog.text) == ["'billing' (1)"]


@pytest.mark.slow
async def test_an_interrupted_restore_leaves_one_gap(path, target, monkeypatch):
    with monkeypatch.context() as patch, pytest.raises(ZeroDivisionError):
        patch.setattr(RestoreRun, "_finish", lambda *_: 1 / 0)
        await target.admin.restore_backup(path, offset_gap=100)
    for wrong in 0, 200:
        with pytest.raises(errors.CorruptState, match="an earlier run had --offset-gap 100;"):
            await target.admin.restore_backup(path, offset_gap=wrong)
    for invalid in -1, GAP + 1, 1e3:
        with pytest.raises(errors.UsageError, match="--offset-gap must"):
            await target.admin.restore_backup(path, offset_gap=invalid)
    await target.admin.restore_backup(path, offset_gap=100)
    assert (await contents(target))[:2] == (0, 103)


@pytest.mark.slow
async def test_the_command_says_what_to_restart(path, target):
    assert "ConsumePartition" in await admin_command(target, "backup", "restore", path, "--dry-run")
    assert "ConsumePartition" not in await admin_command(target, "backup", "restore", path, "--offset-gap=7", "--yes")
    assert (await contents(target))[1] == 10


@pytest.mark.heavy
async def test_a_running_sarama_consumer_reads_every_new_record(tmp_path):
    command, path = await asyncio.to_thread(sarama_reader), tmp_path / "backups"
    async with (
        ProcessCluster(tmp_path / "primary", 1, kafka=True, shim=False) as primary,
        ProcessCluster(tmp_path / "standby", 1, kafka=True, shim=False) as standby,
        SharedAddress(primary.kafka_bootstrap) as shared,
    ):
        source, target = await primary.client(), await standby.client()
        await source.admin.create_topics(["orders"])
        await produce(source, ["kept"])
        await source.admin.create_backup(path)
        await target.admin.restore_backup(path, standby=True)
        await produce(source, ["lost"] * 12)
        async with application(*command, shared.address, "orders", "read_uncommitted") as sarama:

            def keys():
                return [line.split()[0] for lines in sarama.events.values() for line in lines]

            await until(lambda: "12" in sarama.events)
            await primary.close()
            await target.admin.restore_backup(path, offset_gap=10**9)
            await produce(target, new := [*map(str, range(71)), "end"], b"")
            shared.switch(standby.kafka_bootstrap)
            await standby.until(lambda: "end" in keys(), "Sarama reaches the end", 60)
        assert keys()[13:] == new
