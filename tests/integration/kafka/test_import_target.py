"""A broker as the target of an import: closed topics on every port, health, and Kafka's default settings."""

import asyncio

import aiohttp
import pytest

import flyq
from flyq import errors
from flyq.client.bulk.remote import Remote
from flyq.kafka.config_names import TOPIC
from flyq.kafka.errors import Code
from flyq.kafka.tables import configs as c
from flyq.kafka.tables import list_offsets as o
from flyq.kafka.tables import topics as t
from flyq.metadata.controller.configs import checked_configs
from flyq.model.feature_levels import SHARE_GROUPS_LEVEL
from flyq.model.messages import backup as b
from flyq.model.messages import core as m
from flyq.model.settings.kafka_topic_config import LONG_MAX, UNSTORED_KEYS
from flyq.model.settings.topic_config import IMPORT_MARKER_PREFIX
from flyq.protocol import apis
from tests.support.backup.backups import admin_command
from tests.support.kafka.listener import kafka_broker, raw_client
from tests.support.kafka.requests import batch

pytestmark = pytest.mark.slow

IMPORT, RESTORE = IMPORT_MARKER_PREFIX.ljust(16, "0"), "0" * 16
KAFKA_DEFAULTS = dict(
    pair.split("=")
    for pair in f"""
    cleanup.policy=delete compression.gzip.level=-1 compression.lz4.level=9 compression.type=producer
    compression.zstd.level=3 delete.retention.ms=86400000 errors.deadletterqueue.group.enable=false
    file.delete.delay.ms=60000 flush.messages={LONG_MAX} flush.ms={LONG_MAX} follower.replication.throttled.replicas=
    index.interval.bytes=4096 leader.replication.throttled.replicas= local.retention.bytes=-2 local.retention.ms=-2
    max.compaction.lag.ms={LONG_MAX} max.decompressed.message.bytes=2147483639 max.message.bytes=1048588
    message.timestamp.after.max.ms=3600000 message.timestamp.before.max.ms={LONG_MAX} message.timestamp.type=CreateTime
    min.cleanable.dirty.ratio=0.5 min.compaction.lag.ms=0 min.insync.replicas=1 preallocate=false
    remote.copy.lag.bytes=-1 remote.copy.lag.ms=0 remote.log.copy.disable=false remote.log.delete.on.disable=false
    remote.storage.enable=false retention.bytes=-1 retention.ms=604800000 segment.bytes=1073741824
    segment.index.bytes=10485760 segment.jitter.ms=0 segment.ms=604800000 unclean.leader.election.enable=false
    """.split()
)
"""The topic settings of Kafka 4.4."""


@pytest.fixture
async def client(tmp_path):
    async with kafka_broker(tmp_path) as broker, flyq.connect(address := f"127.0.0.1:{broker.port}") as client:
        client.address, client.kafka_address = address, broker.kafka_address
        yield client


@pytest.fixture
async def raw(client):
    async with raw_client(client.kafka_address) as raw:
        yield raw


async def restore_topic(client, marker, complete=None, configs=None):
    request = b.RestoreTopicRequest(m.NewTopic("t", 1, 0, configs or {}), marker, complete)
    return (await Remote(client).call(apis.RESTORE_TOPIC, request))[0].topic_id


async def first_record(client):
    async with client.consumer("t", auto_offset_reset="earliest") as consumer:
        return await consumer.getone()


async def get(client, path):
    async with aiohttp.request("GET", f"http://{client.address}/v1/{path}") as response:
        return await response.json()


@pytest.mark.parametrize(("marker", "advice"), [(IMPORT, "import-kafka --finish"), (RESTORE, "backup restore")])
async def test_a_closed_topic_has_no_start_on_any_port(client, raw, marker, advice):
    topic_id = await restore_topic(client, marker)
    connection = await client._require_open_cluster().any_connection()
    first = asyncio.create_task(first_record(client))
    queries = [m.OffsetQuery(topic_id, 0, at) for at in (m.AT_EARLIEST, m.AT_LATEST, 0)]
    found, _ = await connection.start_call(apis.LIST_OFFSETS, m.ListOffsetsRequest(queries))
    assert [(p.error, advice in p.message) for p in found.partitions] == [(errors.PartitionOffline.code, True)] * 3
    for timestamp in range(-5, 1):
        request = o.ListOffsetsRequest(-1, 0, [o.ListOffsetsTopic("t", [o.ListOffsetsPartition(0, -1, timestamp)])])
        assert (await raw.call(request)).topics[0].partitions[0].error_code == Code.KAFKA_STORAGE_ERROR
    assert advice in (await get(client, "topics/t/records?from=start"))["error"]["message"]

    await connection.start_call(apis.RESTORE_RECORDS, b.RestoreRecordsRequest(topic_id, 0, 1), [batch(b"a", b"b")])
    request = t.DeleteRecordsRequest([t.DeleteRecordsTopic("t", [t.DeleteRecordsPartition(0, -1)])])
    assert (await raw.call(request)).topics[0].partitions[0].error_code == Code.KAFKA_STORAGE_ERROR
    await restore_topic(client, marker, topic_id)
    assert (await first).offset == 1


async def test_an_import_is_reported_but_is_not_a_fault(client):
    topic_id = await restore_topic(client, IMPORT)
    [state] = await client.admin.describe_partitions(unhealthy_only=True)
    assert [problem.kind for problem in state.problems] == ["importing"]
    assert "topic t is being imported from Kafka" in await admin_command(client, "cluster", "health")
    assert (await get(client, "cluster/health"))["healthy"]
    await restore_topic(client, IMPORT, topic_id)
    assert await client.admin.describe_partitions(unhealthy_only=True) == []


async def test_every_kafka_setting_is_accepted_at_its_default(client, raw):
    async def alter(operation, configs):
        changes = c.ResourceChanges(TOPIC, "kafka", [c.ConfigChange(k, operation, v) for k, v in configs.items()])
        return (await raw.call(c.IncrementalAlterConfigsRequest([changes]))).responses[0].error_code

    await client.admin.create_topics({"native": {"configs": KAFKA_DEFAULTS}})
    await client.admin.alter_configs("native", KAFKA_DEFAULTS)
    await restore_topic(client, IMPORT, await restore_topic(client, IMPORT, configs=KAFKA_DEFAULTS))
    topic = t.NewTopic("kafka", configs=[t.NewConfig(*item) for item in KAFKA_DEFAULTS.items()])
    assert (await raw.call(t.CreateTopicsRequest([topic]))).topics[0].error_code == 0
    assert await alter(0, KAFKA_DEFAULTS) == 0
    for name in "native", "kafka", "t":
        [result] = (await raw.call(c.DescribeConfigsRequest([c.ConfigQuery(TOPIC, name, [*KAFKA_DEFAULTS])]))).results
        assert {entry.name: entry.value for entry in result.configs} == KAFKA_DEFAULTS
    assert await alter(1, dict.fromkeys(KAFKA_DEFAULTS)) == 0
    await client.admin.alter_configs("native", remove=[*KAFKA_DEFAULTS])

    with pytest.raises(errors.InvalidConfig, match="only its default"):
        await client.admin.alter_configs("native", {"preallocate": True})
    for key in UNSTORED_KEYS:
        assert await alter(0, {key: KAFKA_DEFAULTS[key]}) == 0
        is_tiered_limit = key.startswith("remote.copy.lag.")  # ignored with a warning
        assert await alter(0, {key: "7"}) == (0 if is_tiered_limit else Code.INVALID_CONFIG), key
        with pytest.raises(errors.InvalidConfig):  # the state machine must agree with that of a released broker
            checked_configs({key: KAFKA_DEFAULTS[key]}, SHARE_GROUPS_LEVEL)
