"""Restored and imported topics use neither the leader epochs nor the producer ids of their source (M20)."""

import pytest

import flyq
from flyq.app.config import BrokerSection
from flyq.client.bulk.remote import Remote
from flyq.model.messages import offset as o
from flyq.model.messages.producer import InitProducerIdRequest
from flyq.model.restored_epochs import FIRST_OPENING_EPOCH
from flyq.protocol import apis
from tests.support.backup.backups import broker, produce
from tests.support.backup.failover import end_of_epoch, new_producer_id
from tests.support.kafka.listener import kafka_broker, raw_client
from tests.support.kafka.requests import batch, produce_request, produced
from tests.support.waiting import until

pytestmark = pytest.mark.slow


@pytest.fixture
def path(tmp_path):
    return tmp_path / "backups"


@pytest.fixture
async def source(tmp_path, path):
    async with broker(tmp_path / "source") as client:
        await client.admin.create_topics(["orders", "other"])
        await produce(client, "ab")
        await client.admin.create_backup(path)
        yield client


async def epoch(client, topic="orders"):
    return (await client.admin.describe_partitions([topic]))[0].leader_epoch


async def test_rebuilt_clusters_with_one_id_and_no_new_records_never_repeat_a_number(source, path, tmp_path):
    cluster_id = (await source.admin.describe_cluster()).cluster_id
    epochs, ids = [await epoch(source)], [0]
    for number in range(3):
        async with broker(tmp_path / str(number), cluster_id) as target:
            await target.admin.restore_backup(path)
            await target.admin.create_backup(path, take_over=True)
            epochs.append(await epoch(target))
            ids.append(await new_producer_id(target))
            assert epochs[-1] == await epoch(target, "other") > epochs[-2] + 50_000
            bumped, _ = await Remote(target).call(apis.INIT_PRODUCER_ID, InitProducerIdRequest(ids[-1], 0))
            assert (bumped.producer_id, bumped.producer_epoch) == (ids[-1], 1)
    assert len(set(ids)) == 4


async def test_positions_go_back_to_the_end_of_the_backup_despite_the_standbys_elections(source, path, tmp_path):
    async with broker(tmp_path / "standby") as standby:
        await standby.admin.restore_backup(path, standby=True)
    await produce(source, "c")
    await source.admin.create_backup(path)
    async with broker(tmp_path / "standby") as standby:
        await standby.admin.restore_backup(path)
        await produce(standby, "new")
        assert [await end_of_epoch(standby, old) for old in (0, 1, 500)] == [3, 3, 3]
        [state], remote = await standby.admin.describe_partitions(["orders"]), Remote(standby)
        for group, read_in in (b"new", state.leader_epoch), (b"unknown", -1), (b"old", 1):
            commit = o.ResetPartition(state.topic_id, 0, 5, read_in)
            await remote.call(apis.RESET_OFFSETS, o.ResetOffsetsRequest(group, [commit]))

        async def is_rewound():
            offsets = {group.group: group.offsets[0].offset for group in (await remote.metadata()).groups}
            return offsets == {b"new": 5, b"unknown": 5, b"old": 3}

        await until(is_rewound)


async def test_a_cluster_in_use_skips_only_the_epochs_of_restored_topics(source, path, tmp_path):
    async with kafka_broker(tmp_path) as running, flyq.connect(running.address) as target:
        admin = target.admin
        await admin.create_topics(["live"])
        assert await admin.restore_backup(path, ["orders"], rename={"orders": "copy"}) == []
        assert await admin.restore_backup(path, ["orders"]) == []
        assert await epoch(target) >= FIRST_OPENING_EPOCH and await epoch(target, "live") == 1


@pytest.mark.parametrize("topics", [[], ["orders", "newer-than-the-backup"]])
async def test_a_restarted_cluster_is_protected(source, path, tmp_path, topics):
    async with kafka_broker(tmp_path):
        pass
    async with kafka_broker(tmp_path) as running, flyq.connect(running.address) as target:
        if topics:
            await target.admin.create_topics(topics)
            await new_producer_id(target)
        warnings = await target.admin.restore_backup(path)
        assert [text for text in warnings if "will be replaced" not in text] == []
        assert await epoch(target) >= FIRST_OPENING_EPOCH


async def test_a_producer_that_precedes_the_restore_shares_no_id_with_the_sources(tmp_path, path):
    async def send(running, producer_id):
        async with raw_client(running.kafka_address) as raw:
            records = batch(b"v", producer=(producer_id, 0, 0))
            return produced(await raw.call(produce_request(records, "orders")))

    def rebuilt(name):
        return kafka_broker(tmp_path, broker=BrokerSection(data_dir=str(tmp_path / name), cluster_id="same"))

    async with rebuilt("source") as running, flyq.connect(running.address) as source:
        await source.admin.create_topics(["orders"])
        await source.admin.create_backup(path)
        theirs = await new_producer_id(source)
    async with rebuilt("target") as running, flyq.connect(running.address) as target:
        own = await new_producer_id(target)
        assert max(own, theirs) < 2**53, "JavaScript and jq would round it"
        assert await target.admin.restore_backup(path) == []
        first, second = await send(running, own), await send(running, theirs)
        assert (first, second) == ((0, 0), (0, 1))
    async with rebuilt("target") as running, flyq.connect(running.address) as target:
        bumped, _ = await Remote(target).call(apis.INIT_PRODUCER_ID, InitProducerIdRequest(own, 0))
        assert (bumped.producer_id, bumped.producer_epoch) == (own, 1)
