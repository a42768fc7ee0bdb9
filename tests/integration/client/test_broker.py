"""Round trips between the client and a real broker in one process, including across restarts."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

import flyq
from flyq import TopicPartition
from flyq.app.broker import Broker
from flyq.app.config import BrokerConfig, BrokerSection, ListenSection
from flyq.broker.services.coordination.groups import GroupHandlers
from flyq.client.api import Client
from flyq.client.group.membership.offsets import fetch_committed, store_start_offsets
from flyq.model import errors as e
from flyq.testing import FlyqBroker
from tests.support.clients.fake_broker import Events
from tests.support.timeouts import HANG_SECONDS, LONG_MS


def config(data_dir: Path, port: int = 0) -> BrokerConfig:
    return BrokerConfig(broker=BrokerSection(data_dir=str(data_dir)), listen=ListenSection(port=port))


@pytest.fixture
async def client(flyq_broker: FlyqBroker) -> AsyncIterator[Client]:
    async with flyq.connect(flyq_broker.bootstrap_servers, retry_backoff_ms=5, close_timeout_ms=1000) as connected:
        yield connected


async def read_all(client: Client, topic: str, count: int) -> list[flyq.ConsumerRecord]:
    found: list[flyq.ConsumerRecord] = []
    async with asyncio.timeout(20), client.consumer(topic, auto_offset_reset="earliest") as consumer:
        async for record in consumer:
            found.append(record)
            if len(found) == count:
                break
        assert await consumer.getmany(timeout_ms=20) == {}
    return found


@pytest.mark.slow
@pytest.mark.parametrize("codec", ["none", "gzip", "zstd", "lz4", "snappy"])
@pytest.mark.parametrize("policy", ["os", "group"])
async def test_round_trip(client: Client, codec: str, policy: str) -> None:
    await client.admin.create_topics({"t": {"num_partitions": 3, "configs": {"flush.policy": policy}}})
    records = [(b"key-%d" % (i % 17), b"value-%d" % i if i % 5 else None) for i in range(3000)]
    async with client.producer(compression=codec, batch_size=8192) as producer:
        results = await producer.send_many("t", records)
        for i in range(100):
            await producer.send("t", b"s%d" % i, key=b"s", headers=[("n", b"%d" % i)])
    by_place = {(r.partition, r.offset): r for r in await read_all(client, "t", 3100)}
    assert len(by_place) == 3100
    for (key, value), result in zip(records, results, strict=True):
        assert isinstance(result, flyq.RecordMetadata)
        found = by_place[result.partition, result.offset]
        assert (found.key, found.value, found.timestamp) == (key, value, result.timestamp)
    single = sorted((r for r in by_place.values() if r.key == b"s"), key=lambda r: r.offset)
    assert [list(r.headers) for r in single] == [[("n", b"%d" % i)] for i in range(100)]


@pytest.mark.parametrize("acks", [0, 1, "all"])
async def test_acks(client: Client, acks: int | str) -> None:
    await client.admin.create_topics(["t"])
    async with client.producer(acks=acks) as producer:
        await producer.send_many("t", [b"%d" % i for i in range(500)])
    assert [r.value for r in await read_all(client, "t", 500)] == [b"%d" % i for i in range(500)]


async def test_positions(client: Client) -> None:
    await client.admin.create_topics(["t"])
    tp = TopicPartition("t", 0)
    async with client.producer(batch_size=1024) as producer:
        for i in range(300):
            await producer.send("t", b"%d" % i, timestamp=1000 + i)
    async with client.consumer("t") as consumer:
        assert await consumer.position(tp) == 300
        assert await consumer.beginning_offsets([tp]) == {tp: 0}
        assert await consumer.end_offsets([tp]) == {tp: 300}
        assert (await consumer.offsets_for_times({tp: 1250}))[tp] == flyq.client.records.OffsetAndTimestamp(250, 1250)
        assert await consumer.offsets_for_times({tp: 9999}) == {tp: None}
        await consumer.seek_to_time(1123)
        assert (await consumer.getone()).offset == 123
        consumer.seek(tp, 299)
        assert (await consumer.getone()).value == b"299"
        assert [r.offset async for r in consumer.backwards(120)] == list(range(299, 179, -1))
        assert await client.admin.delete_records({tp: 200}) == {tp: 200}
        assert [r.offset async for r in consumer.backwards(1000)] == list(range(299, 199, -1))
    async with client.consumer("t", auto_offset_reset="none") as consumer:
        consumer.seek(tp, 10)
        with pytest.raises(e.OffsetOutOfRange):
            await consumer.getone()


async def test_a_long_poll_is_woken_at_once(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("flyq.broker.services.fetch.handler.MAX_WAIT_MS", LONG_MS)
    await client.admin.create_topics(["t"])
    loop = asyncio.get_running_loop()
    async with client.producer() as producer, client.consumer("t", fetch_max_wait_ms=LONG_MS) as consumer:
        waiting = asyncio.ensure_future(consumer.getone())
        await asyncio.sleep(0.05)
        began = loop.time()
        await producer.send_and_wait("t", b"now")
        assert (await waiting).value == b"now" and loop.time() - began < HANG_SECONDS


async def test_administering(client: Client) -> None:
    admin = client.admin
    made = await admin.create_topics({"t": {"num_partitions": 2, "configs": {"retention.ms": "7d"}}, "u": None})
    assert made["t"].partitions == 2
    with pytest.raises(e.TopicExists):
        await admin.create_topics(["t"])
    with pytest.raises(e.InvalidConfig, match=r"retention\.ms"):
        await admin.create_topics({"v": {"configs": {"retention.mss": "7d"}}})
    with pytest.raises(e.InvalidName):
        await admin.create_topics(["a/b"])
    described = await admin.describe_topics(["t"])
    assert described["t"].configs["retention.ms"].value == "604800000"
    await admin.alter_configs("t", {"retention.ms": "1d"})
    await admin.create_partitions("t", 5)
    described = await admin.describe_topics()
    assert described["t"].configs["retention.ms"].value == "86400000" and len(described["t"].partitions) == 5
    assert [t.name for t in await admin.list_topics()] == ["t", "u"]
    async with client.producer() as producer:
        await producer.send_and_wait("t", b"v", partition=4)
    (log,) = [entry.log for entry in await admin.describe_logs(["t"], segments=True) if entry.log.partition == 4]
    assert log.log_end_offset == 1 and log.segments
    await admin.delete_topics(["t"])
    assert [t.name for t in await admin.list_topics()] == ["u"]


async def test_changing_a_topic_does_not_affect_producers(client: Client) -> None:
    await client.admin.create_topics(["t"])
    async with client.producer(linger_ms=20) as producer:
        await producer.send_and_wait("t", b"0")
        deliveries = []
        for i in range(1, 6):
            deliveries.append(await producer.send("t", b"%d" % i))
            await client.admin.alter_configs("t", {"retention.ms": 100_000 + i})
        assert [(await d).offset for d in deliveries] == list(range(1, 6))


async def test_a_recreated_topic_is_a_different_topic(client: Client) -> None:
    await client.admin.create_topics(["t"])
    async with client.producer() as producer:
        await producer.send_and_wait("t", b"old")
        await client.admin.delete_topics(["t"])
        await client.admin.create_topics(["t"])
        assert (await producer.send_and_wait("t", b"new")).offset == 0
    assert [r.value for r in await read_all(client, "t", 1)] == [b"new"]


@pytest.mark.parametrize("clean", [True, False])
async def test_a_restarted_broker_is_found_again(tmp_path: Path, clean: bool) -> None:
    events = Events()
    broker = Broker(config(tmp_path))
    await broker.start()
    port = broker.port
    try:
        async with (
            asyncio.timeout(30),
            flyq.connect(broker.address, retry_backoff_ms=5, retry_backoff_max_ms=50, on_state=events) as client,
        ):
            await client.admin.create_topics(["t"])
            async with client.producer() as producer, client.consumer("t", auto_offset_reset="earliest") as consumer:
                await producer.send_many("t", [b"%d" % i for i in range(100)])
                seen = [(await consumer.getone()).value for _ in range(100)]
                await broker.stop(clean)
                delivery = await producer.send("t", b"100")
                await events.wait_for("disconnected")
                broker = Broker(config(tmp_path, port))
                await broker.start()
                assert (await delivery).offset == 100
                seen.append((await consumer.getone()).value)
                assert seen == [b"%d" % i for i in range(101)]
    finally:
        await broker.stop()


async def test_records_larger_than_the_topic_limit(client: Client) -> None:
    await client.admin.create_topics({"t": {"configs": {"max.message.bytes": 2048}}})
    async with client.producer() as producer:
        results = await producer.send_many("t", [b"small", bytes(4000), b"small too"])
        assert [type(r).__name__ for r in results] == ["RecordMetadata", "RecordTooLarge", "RecordMetadata"]
    assert [r.value for r in await read_all(client, "t", 2)] == [b"small", b"small too"]


async def test_an_oversized_item_is_refused_individually_and_by_name(client: Client) -> None:
    """Such a name refused the whole call, and such a value did not say of which setting it was."""
    admin, long = client.admin, "x" * 5_000
    found = await admin.create_topics(["x" * 256, long, "fine"], raise_errors=False)
    errors = [outcome.error for outcome in found.values()]
    assert [type(error) for error in errors] == [e.InvalidName, e.InvalidName, type(None)]
    assert errors[0] is not None and "at most 249 characters, not 256" in errors[0].message
    for length in (1_001, 5_000):
        expected_message = f"validators has a value of {length:,} characters, at most 1,000"
        for call in (
            admin.create_topics({"t": {"configs": {"validators": long[:length]}}}),
            admin.alter_configs("fine", {"validators": long[:length]}),
            admin.alter_cluster_configs({"validators": long[:length]}),
        ):
            with pytest.raises(e.InvalidConfig, match=expected_message):
                await call
    with pytest.raises(e.InvalidName, match="at most 249"):
        await admin.alter_configs(long, {"retention.ms": "7d"})
    assert list(await admin.describe_topics()) == ["fine"]


async def test_start_offsets_are_stored_while_the_first_member_joins(tmp_path: Path, monkeypatch) -> None:
    commit, queued, joined = GroupHandlers._commit, asyncio.Event(), asyncio.Event()

    async def after_the_join(self, message):
        queued.set()
        await joined.wait()
        return await commit(self, message)

    monkeypatch.setattr(GroupHandlers, "_commit", after_the_join)
    broker = Broker(config(tmp_path))
    await broker.start()
    try:
        async with asyncio.timeout(HANG_SECONDS), flyq.connect(broker.address) as client:
            await client.admin.create_topics({"t": {"num_partitions": 1}})
            key = ((await client.admin.describe_topics(["t"]))["t"].topic_id, 0)
            cluster = client._require_open_cluster()
            storing = asyncio.create_task(store_start_offsets(cluster, b"g", {key: 0}, HANG_SECONDS))
            await queued.wait()
            async with client.consumer("t", group_id="g", auto_offset_reset="earliest"):
                joined.set()
                assert await storing is None
                assert (await fetch_committed(cluster, b"g", [key]))[key].initial
    finally:
        await broker.stop(True)
