"""Running groups of the Python clients are paused and rewound. `make kafka-compat ARGS=incident` adds Java's."""

import asyncio
from contextlib import asynccontextmanager

import confluent_kafka
import pytest

import flyq
from flyq.kafka.errors import Code
from flyq.kafka.tables import groups as g
from flyq.metadata.image.consumer_protocol import encode_assignment, encode_subscription
from flyq.model.errors import GroupHasMembers, InvalidRequest, WrongGroupType
from tests.kafka_compat.incident import PYTHON_CLIENTS, running_groups
from tests.support.clusters.cluster import TIMEOUT
from tests.support.commands import start
from tests.support.kafka.listener import KafkaCluster, kafka_broker, raw_client
from tests.support.waiting import until


@pytest.mark.slow
async def test_each_client_stops_and_continues_at_the_new_offset(tmp_path):
    async with running_groups(tmp_path, PYTHON_CLIENTS, brokers=1, members=1) as incident:
        await incident.for_each(incident.without_faults)


@pytest.mark.heavy
async def test_the_coordinator_or_the_command_may_die_at_each_step(tmp_path):
    async with running_groups(tmp_path, PYTHON_CLIENTS, brokers=3, members=2) as incident:
        await incident.with_faults()


@pytest.fixture
async def client(tmp_path):
    """A client, and the settings of a Kafka consumer, which starts at the end by default."""
    async with kafka_broker(tmp_path) as broker, flyq.connect(broker.address) as client:
        await client.admin.create_topics({"t": {"num_partitions": 1}})
        await send(client, 3)
        settings = {"bootstrap.servers": broker.kafka_address, "group.id": "g", "heartbeat.interval.ms": 100}
        yield client, settings


async def send(client, count, topic="t"):
    async with client.producer() as producer:
        await producer.send_many(topic, [b"x"] * count)


@asynccontextmanager
async def consuming(settings, topic="t", **options):
    consumer = confluent_kafka.Consumer(settings | options)
    consumer.subscribe([topic])
    try:
        yield consumer
    finally:
        await asyncio.to_thread(consumer.close)


async def next_record(consumer):
    return await asyncio.to_thread(consumer.poll, TIMEOUT)


async def outcome(polling):
    """Pytest cannot print the message for a partition's end, so return only its error code and offset."""
    record = await polling
    error = record.error()
    return None if error is None else error.code(), record.offset()


@pytest.mark.slow
async def test_a_group_at_latest_that_has_never_committed_skips_nothing(client):
    client, settings = client
    async with consuming(settings, **{"enable.partition.eof": True}) as consumer:
        assert (await next_record(consumer)).error().code() == confluent_kafka.KafkaError._PARTITION_EOF
        polling = asyncio.create_task(outcome(next_record(consumer)))  # the consumer releases its partitions in `poll`
        assert (await client.admin.pause_group("g", reason="a test")).state == "paused"
        await send(client, 2)
        await client.admin.resume_group("g")
        assert await polling == (None, 3)


async def pause_stopped_group(client):
    await client.admin.create_topics({"other": {"num_partitions": 1}})
    await client.admin.reset_group_offsets("g", {flyq.TopicPartition("other", 0): 0})
    await client.admin.pause_group("g", reason="a test")


async def until_subscribed(client, topic):
    async def is_subscribed():
        return any(topic in member.topics for member in (await client.admin.describe_groups(["g"]))[b"g"].members)

    await until(is_subscribed, "a member subscribes", seconds=TIMEOUT)


async def use_protocol(client, settings, protocol):
    await client.admin.alter_group("g", {"heartbeat.interval.ms": 100})
    if protocol == "consumer":
        del settings["heartbeat.interval.ms"]
    settings["group.protocol"] = protocol


@pytest.mark.slow
@pytest.mark.parametrize("protocol", ["classic", "consumer"])
@pytest.mark.parametrize(("reset", "first"), [("latest", 3), ("earliest", 0)])
async def test_a_subscription_during_a_pause_starts_where_it_would_without_the_pause(client, protocol, reset, first):
    client, settings = client
    await pause_stopped_group(client)
    await use_protocol(client, settings, protocol)
    async with consuming(settings, **{"auto.offset.reset": reset, "enable.partition.eof": True}) as consumer:
        polling = asyncio.create_task(outcome(next_record(consumer)))
        await until_subscribed(client, "t")
        await send(client, 2)
        await client.admin.resume_group("g")
        assert await polling == (None, first)


@pytest.mark.slow
@pytest.mark.parametrize(("brokers", "protocol"), [(1, "classic"), (1, "consumer"), (3, "consumer")])
async def test_the_end_at_a_subscription_during_a_pause_survives_a_crash_of_every_broker(tmp_path, brokers, protocol):
    async with KafkaCluster(tmp_path, brokers) as cluster, flyq.connect(cluster.bootstrap) as client:
        await client.admin.create_topics({"t": {"num_partitions": 1}})
        await send(client, 3)
        await pause_stopped_group(client)
        settings = {"bootstrap.servers": cluster.kafka_bootstrap, "group.id": "g", "heartbeat.interval.ms": 100}
        await use_protocol(client, settings, protocol)
        async with consuming(settings, **{"enable.partition.eof": True}) as consumer:
            polling = asyncio.create_task(outcome(asyncio.to_thread(consumer.poll, 3 * TIMEOUT)))
            await until_subscribed(client, "t")
            await client.admin.pause_group("g", reason="replaces the pause that has the end")
            await send(client, 2)
            for node in cluster.nodes.values():
                await node.kill()
            await cluster.start()
            await cluster.in_sync()
            await client.admin.resume_group("g")
            assert await polling == (None, 3)


async def subscribe_and_stop(client, settings, *, records):
    """Write records while a consumer of the paused group waits for the topic, and then stop that consumer."""
    async with consuming(settings) as consumer:

        async def is_subscribed():
            assert await asyncio.to_thread(consumer.poll, 0.05) is None
            return any("t" in member.topics for member in (await client.admin.describe_groups(["g"]))[b"g"].members)

        await until(is_subscribed, "a member subscribes", seconds=TIMEOUT)
        await send(client, records)


@pytest.fixture
def frequent_pruning(monkeypatch):
    """Make the broker forget at once what it does not need in memory."""
    monkeypatch.setattr("flyq.broker.monitoring.history.TREND_MS", 2)


async def first_outcome(settings):
    async with consuming(settings, **{"enable.partition.eof": True}) as consumer:
        return await outcome(next_record(consumer))


@pytest.mark.slow
@pytest.mark.parametrize("protocol", ["classic", "consumer"])
@pytest.mark.parametrize(("reset", "first"), [("latest", 3), ("earliest", 0)])
@pytest.mark.usefixtures("frequent_pruning")
async def test_a_consumer_that_is_stopped_at_the_resume_skips_nothing(client, protocol, reset, first):
    client, settings = client
    await pause_stopped_group(client)
    await use_protocol(client, settings, protocol)
    await subscribe_and_stop(client, settings, records=2)
    await client.admin.resume_group("g")
    assert await first_outcome(settings | {"auto.offset.reset": reset}) == (None, first)


@pytest.mark.slow
@pytest.mark.parametrize("brokers", [1, 3])
async def test_the_end_at_a_subscription_survives_a_crash_after_the_resume(tmp_path, brokers):
    async with KafkaCluster(tmp_path, brokers) as cluster, flyq.connect(cluster.bootstrap) as client:
        await client.admin.create_topics({"t": {"num_partitions": 1}})
        await send(client, 3)
        await pause_stopped_group(client)
        settings = {"bootstrap.servers": cluster.kafka_bootstrap, "group.id": "g"}
        await subscribe_and_stop(client, settings, records=2)
        await client.admin.resume_group("g")
        for node in cluster.nodes.values():
            await node.kill()
        await cluster.start()
        assert await first_outcome(settings) == (None, 3)


@pytest.mark.slow
async def test_an_earlier_run_without_a_commit_does_not_hide_a_subscription_during_a_pause(client):
    client, settings = client
    assert await first_outcome(settings) == (confluent_kafka.KafkaError._PARTITION_EOF, 3)
    await send(client, 1)
    await client.admin.pause_group("g", reason="a test")
    await subscribe_and_stop(client, settings, records=2)
    await client.admin.resume_group("g")
    assert await first_outcome(settings) == (None, 4)


@pytest.mark.slow
@pytest.mark.parametrize("protocol", ["classic", "consumer"])
async def test_a_member_that_returns_to_a_topic_during_a_pause_skips_nothing(client, protocol):
    client, settings = client
    await client.admin.create_topics({"other": {"num_partitions": 1}})
    await client.admin.reset_group_offsets("g", {flyq.TopicPartition("other", 0): 0})
    await use_protocol(client, settings, protocol)
    async with consuming(settings, **{"enable.partition.eof": True}) as consumer:
        assert await outcome(next_record(consumer)) == (confluent_kafka.KafkaError._PARTITION_EOF, 3)
        consumer.subscribe(["other"])
        assert await outcome(next_record(consumer)) == (confluent_kafka.KafkaError._PARTITION_EOF, 0)
        await client.admin.pause_group("g", ["t"], reason="a test", wait_ms=0)
        consumer.subscribe(["t"])
        polling = asyncio.create_task(outcome(next_record(consumer)))
        await until_subscribed(client, "t")
        await send(client, 2)
        await client.admin.resume_group("g")
        assert await polling == (None, 3)


@pytest.mark.slow
async def test_a_second_pause_before_the_first_commit_keeps_the_end(client):
    client, settings = client
    await pause_stopped_group(client)
    await subscribe_and_stop(client, settings, records=2)
    await client.admin.resume_group("g")
    async with consuming(settings, **{"enable.auto.commit": False}) as consumer:
        assert [await outcome(next_record(consumer)) for _ in range(2)] == [(None, 3), (None, 4)]
        polling = asyncio.create_task(outcome(next_record(consumer)))
        assert (await client.admin.pause_group("g", reason="a test")).state == "paused"
        await client.admin.resume_group("g")
        assert await polling == (None, 3)


@pytest.mark.slow
async def test_flyqs_consumer_starts_at_the_end_that_another_member_has_stored(client):
    client, settings = client
    await pause_stopped_group(client)
    await subscribe_and_stop(client, settings, records=2)
    await client.admin.resume_group("g")
    async with client.consumer("t", group_id="g", auto_offset_reset="latest") as reader:
        await send(client, 1)
        assert (await asyncio.wait_for(reader.getone(), TIMEOUT)).offset == 3


@pytest.mark.slow
async def test_deleting_a_group_forgets_the_end_at_its_subscription(client):
    client, settings = client
    await pause_stopped_group(client)
    await subscribe_and_stop(client, settings, records=2)
    await client.admin.delete_groups(["g"])
    assert await first_outcome(settings) == (confluent_kafka.KafkaError._PARTITION_EOF, 5)


@pytest.mark.slow
@pytest.mark.parametrize("protocol", ["classic", "consumer"])
@pytest.mark.parametrize("subscription", ["new", "^new.*"])
async def test_a_topic_that_is_created_during_a_pause_is_read_from_its_start(client, protocol, subscription):
    client, settings = client
    await pause_stopped_group(client)
    await use_protocol(client, settings, protocol)
    await client.admin.create_topics({"new": {"num_partitions": 1}})
    await send(client, 2, "new")
    async with consuming(settings, subscription, **{"enable.partition.eof": True}) as consumer:
        polling = asyncio.create_task(outcome(next_record(consumer)))
        await until_subscribed(client, "new")
        await client.admin.resume_group("g")
        assert await polling == (None, 0)


@pytest.mark.slow
@pytest.mark.parametrize("auto_commit", [True, False])
async def test_flyqs_consumer_at_latest_also_starts_at_its_subscription_during_a_pause(client, auto_commit):
    client, _ = client
    await pause_stopped_group(client)
    await client.admin.alter_group("g", {"heartbeat.interval.ms": 100})
    async with client.consumer("t", group_id="g", auto_offset_reset="latest", enable_auto_commit=auto_commit) as reader:
        await until_subscribed(client, "t")
        await send(client, 2)
        await client.admin.resume_group("g")
        await send(client, 1)
        assert (await asyncio.wait_for(reader.getone(), TIMEOUT)).offset == 3


@pytest.mark.slow
async def test_a_pause_is_refused_while_the_groups_position_is_unknown(client, monkeypatch):
    client, settings = client
    monkeypatch.setattr("flyq.broker.services.admin.pauses.STARTS_SECONDS", 0.1)
    async with raw_client(settings["bootstrap.servers"]) as raw:
        await join(raw, "range")  # it never looks up an offset, as if the leader had changed since
        with pytest.raises(InvalidRequest, match=r"no committed offset in t-0.*reset-offsets"):
            await client.admin.pause_group("g", reason="a test")
    assert (await client.admin.describe_groups(["g"]))[b"g"].pauses == []


@pytest.mark.slow
async def test_a_refused_pause_does_not_resume_what_an_earlier_one_has_paused(client, monkeypatch):
    client, settings = client
    monkeypatch.setattr("flyq.broker.services.admin.pauses.STARTS_SECONDS", 0.1)
    await client.admin.create_topics({"other": {"num_partitions": 1}})
    await client.admin.reset_group_offsets("g", {flyq.TopicPartition("other", 0): 0})
    await client.admin.pause_group("g", reason="the first")
    await client.admin.resume_group("g", ["t"])
    async with raw_client(settings["bootstrap.servers"]) as raw:
        await join(raw, "range")
        with pytest.raises(InvalidRequest, match=r"no committed offset in t-0.*other partitions stay paused"):
            await client.admin.pause_group("g", reason="the second")
    [pause] = (await client.admin.describe_groups(["g"]))[b"g"].pauses
    assert (pause.topics, pause.resumed) == ({}, {"t": ()})


async def join(raw, protocol):
    protocols = [g.JoinProtocol(protocol, encode_subscription(["t"]))]
    joined = await raw.call(g.JoinGroupRequest("g", 600_000, 600_000, "", None, "consumer", protocols), 3)
    if not joined.error_code:
        assignment = g.MemberAssignment(joined.member_id, encode_assignment({"t": [0]}))
        await raw.call(g.SyncGroupRequest("g", joined.generation_id, joined.member_id, assignments=[assignment]))
    return joined


@pytest.mark.slow
async def test_kafka_streams_waits_until_its_stopped_group_is_resumed(client):
    client, settings = client
    await client.admin.reset_group_offsets("g", {flyq.TopicPartition("t", 0): 1})
    await client.admin.pause_group("g", reason="a test")
    async with raw_client(settings["bootstrap.servers"]) as raw:
        assert (await join(raw, "stream")).error_code == Code.COORDINATOR_LOAD_IN_PROGRESS
        await client.admin.resume_group("g")
        assert not (await join(raw, "stream")).error_code
        with pytest.raises(WrongGroupType, match="Kafka Streams"):
            await client.admin.reset_group_offsets("g", {flyq.TopicPartition("t", 0): 0}, dry_run=True)


@pytest.mark.slow
async def test_only_the_member_that_holds_up_a_rebalance_is_named_and_fenced(client, monkeypatch):
    client, settings = client
    monkeypatch.setattr("flyq.groups.pause_keeper.LATE_SECONDS", 0.0)
    offsets = {flyq.TopicPartition("t", 0): 1}
    await client.admin.reset_group_offsets("g", offsets)
    async with raw_client(settings["bootstrap.servers"]) as raw:
        hanging = (await join(raw, "range")).member_id
        with pytest.raises(GroupHasMembers, match=hanging):
            await client.admin.reset_group_offsets("g", offsets, timeout_ms=1500)
        await client.admin.reset_group_offsets("g", offsets, fence=True, timeout_ms=6000)
    assert [(it.member.decode(), it.reason) for it in await client.admin.group_departures("g")] == [
        (hanging, "removed")
    ]


@pytest.mark.slow
@pytest.mark.parametrize("protocol", ["classic", "consumer"])
async def test_the_commit_of_a_record_from_before_the_reset_does_not_undo_it(client, protocol):
    """An application that handles records in other threads keeps polling, so it releases before they are done."""
    client, settings = client
    partition = flyq.TopicPartition("t", 0)
    await client.admin.reset_group_offsets("g", {partition: 2})
    await use_protocol(client, settings, protocol)
    async with consuming(settings, **{"enable.auto.commit": False}) as consumer:
        record = await next_record(consumer)
        pausing = asyncio.create_task(client.admin.pause_group("g", reason="a test"))
        while not pausing.done():
            assert await asyncio.to_thread(consumer.poll, 0.05) is None
        assert pausing.result().state == "paused"
        await client.admin.reset_group_offsets("g", {partition: 0})
        with pytest.raises(confluent_kafka.KafkaException):
            await asyncio.to_thread(consumer.commit, record, asynchronous=False)
        await client.admin.resume_group("g")
        assert (await next_record(consumer)).offset() == 0


@pytest.mark.slow
async def test_a_skip_warns_that_a_kafka_client_may_have_committed_its_record(tmp_path):
    async with kafka_broker(tmp_path) as broker, flyq.connect(broker.address) as client:
        await client.admin.create_topics({"t": {"num_partitions": 1}})
        await send(client, 3)
        await client.admin.reset_group_offsets("g", {flyq.TopicPartition("t", 0): 1})

        async def warns(*options):
            command = start("admin", "groups", "reset-offsets", "g", *options, "--dry-run", "-b", broker.address)
            err = (await asyncio.to_thread(command.communicate))[1]
            assert command.returncode == 0, err
            return b"--to-offset" in err

        assert not await warns("--shift-by", "1")
        async with raw_client(broker.kafka_address) as raw:
            await join(raw, "range")
            assert await warns("--shift-by", "1")
            assert not await warns("--shift-by", "-1")
