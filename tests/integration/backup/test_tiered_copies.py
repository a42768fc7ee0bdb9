"""A standby and an import copy both tiers of a topic, and upload it under their own prefix."""

from __future__ import annotations

import pytest

import flyq
from flyq.model.errors import InvalidConfig
from flyq.replica.tiering import driver as tiering
from tests.support.backup.backups import contents, produce
from tests.support.brokers.evictions import partitions_of, tiered_broker
from tests.support.kafka.migration import Migration, migration
from tests.support.waiting import until

pytestmark = pytest.mark.slow

TIERED = {"remote.storage.enable": True, "segment.bytes": 4096, "local.retention.bytes": 0, "retention.ms": -1}


@pytest.fixture
async def sites(tmp_path, monkeypatch):
    """Two clusters, of which the first has the tiered topic `orders`."""
    monkeypatch.setattr(tiering, "POLL_SECONDS", 0.02)
    async with (
        tiered_broker(tmp_path / "old") as source,
        tiered_broker(tmp_path / "new") as destination,
        flyq.connect(source.address) as old,
        flyq.connect(destination.address) as new,
    ):
        await old.admin.create_topics({"orders": {"num_partitions": 1, "configs": TIERED}})
        yield source, destination, Migration(tmp_path, source.kafka_address, old, new, destination)


async def evicted(broker, offset):
    await until(lambda: partitions_of(broker, "orders")[0].local_start_offset >= offset, "the eviction")


async def test_a_standby_evicts_while_it_follows_and_fails_over_with_every_record(sites, tmp_path):
    source, destination, m = sites
    for end in (10, 20):
        await produce(m.old, range(end - 10, end))
        await evicted(source, end - 3)
        await m.old.admin.create_backup(tmp_path / "backup")
        await m.new.admin.restore_backup(tmp_path / "backup", standby=True)
        await evicted(destination, end - 3)
    await m.new.admin.restore_backup(tmp_path / "backup")
    assert await contents(m.new) == await contents(m.old)
    await produce(m.new, [20])
    assert [int(record.key) for record in (await contents(m.new))[2]] == list(range(21))


async def test_a_target_without_a_store_refuses_an_override_that_needs_one(tmp_path, monkeypatch):
    configs = {"local.retention.ms": "1000"}
    async with migration(tmp_path, monkeypatch) as m:
        await m.old.admin.create_backup(tmp_path / "backup")
        with pytest.raises(InvalidConfig, match=r"local\.retention\.ms=1000: .* storage\.remote_url"):
            await m.new.admin.restore_backup(tmp_path / "backup", configs=configs)
        with pytest.raises(InvalidConfig, match=r"local\.retention\.ms=1000: .* storage\.remote_url"):
            await m.run(configs=configs)
        assert not await m.new.admin.list_topics()


async def test_an_import_evicts_while_it_follows_and_finishes_with_every_record(sites):
    source, destination, m = sites
    for end in (10, 20):
        await produce(m.old, range(end - 10, end))
        await evicted(source, end - 3)
        await m.run()
        await evicted(destination, end - 3)
    await m.run(finish=True)
    await m.assert_equal()
    assert len((await contents(m.new))[2]) == 20
