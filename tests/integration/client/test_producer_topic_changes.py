"""A running producer follows changes to its topics, whichever client makes them."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest
from fastcrc.crc32 import iscsi as crc32c

import flyq
from flyq.client.admin.admin import Admin
from flyq.client.api import Client
from flyq.client.producer import topics
from flyq.client.producer.producer import Producer
from flyq.model import errors as e
from flyq.model.limits import MAX_BATCH_BYTES, MIB
from flyq.protocol import apis
from flyq.testing import FlyqBroker
from tests.support.clients.fake_broker import DROP_AFTER, FakeBroker

KEYED = [(b"%d" % n, b"v") for n in range(40)]


@pytest.fixture
async def admin(flyq_broker: FlyqBroker) -> AsyncIterator[Admin]:
    """The admin of a client that shares no metadata with the producer."""
    async with flyq.connect(flyq_broker.bootstrap_servers) as other:
        await other.admin.create_topics({"t": {"num_partitions": 3, "configs": {"max.message.bytes": 100_000}}})
        yield other.admin


@pytest.fixture
async def client(flyq_broker: FlyqBroker) -> AsyncIterator[Client]:
    async with flyq.connect(flyq_broker.bootstrap_servers) as connected:
        yield connected


@pytest.fixture
def no_refresh(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(topics, "_REFRESH_SECONDS", 3600)


@pytest.fixture
def fast_refresh(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(topics, "_REFRESH_SECONDS", 0.02)
    monkeypatch.setattr(topics, "_METADATA_WAIT_SECONDS", 30)


@pytest.fixture
async def producer(client: Client, admin: Admin) -> Producer:
    made = client.producer()
    await made.send_many("t", KEYED)
    return made


async def partitions_used(producer: Producer, records: Any = KEYED) -> int:
    results: Any = await producer.send_many("t", records)
    return len({result.partition for result in results})


async def until_idle(producer: Producer) -> None:
    async with asyncio.timeout(20):
        while True:
            await asyncio.sleep(0.02)
            if not producer._writer._topics:
                return


async def stored(client: Client) -> dict[tuple[int, int], flyq.ConsumerRecord]:
    async with asyncio.timeout(30), client.consumer("t", auto_offset_reset="earliest") as consumer:
        count = sum((await consumer.end_offsets(consumer.assignment)).values())
        records = [await consumer.getone() for _ in range(count)]
    return {(record.partition, record.offset): record for record in records}


@pytest.mark.usefixtures("no_refresh")
async def test_changes_by_the_same_client_apply_at_once(client: Client, producer: Producer) -> None:
    await client.admin.create_partitions("t", 5)
    assert await partitions_used(producer) == 5
    await client.admin.alter_configs("t", {"partitioner": "round-robin"})
    assert await partitions_used(producer, [(b"same", b"v")] * 5) == 5


@pytest.mark.usefixtures("fast_refresh")
async def test_a_busy_producer_finds_new_partitions(admin: Admin, producer: Producer) -> None:
    change = asyncio.create_task(admin.create_partitions("t", 5))
    async with asyncio.timeout(20):
        while (used := await partitions_used(producer)) == 3:
            pass
    await change
    assert used == 5


@pytest.mark.usefixtures("fast_refresh")
async def test_an_idle_producer_refreshes_before_it_routes(admin: Admin, producer: Producer) -> None:
    await admin.create_partitions("t", 5)
    await until_idle(producer)
    with pytest.raises(e.RecordTooLarge):
        producer.send_nowait("t", bytes(200_000))
    assert await partitions_used(producer) == 5


@pytest.mark.usefixtures("fast_refresh")
async def test_calls_keep_their_order_during_a_refresh(producer: Producer) -> None:
    async def send(n: int) -> Any:
        if n % 3:
            return await producer.send_and_wait("t", b"v", partition=0)
        return (await producer.send_many("t", [b"v"], partition=0))[0]

    await until_idle(producer)
    tasks = []
    for n in range(200):
        tasks.append(asyncio.create_task(send(n)))
        await asyncio.sleep(0)
    offsets = [result.offset for result in await asyncio.gather(*tasks)]
    assert offsets == sorted(offsets)


@pytest.mark.usefixtures("no_refresh")
@pytest.mark.parametrize("method", ["send", "send_and_wait", "send_many"])
async def test_a_new_partition_is_not_refused(admin: Admin, producer: Producer, method: str) -> None:
    await admin.create_partitions("t", 5)
    await getattr(producer, method)("t", [b"v"] if method == "send_many" else b"v", partition=4)
    assert (await producer.send_and_wait("t", b"v", partition=4)).offset == 1
    with pytest.raises(e.UsageError, match="0 to 4"):
        await producer.send("t", b"v", partition=5)


@pytest.mark.usefixtures("no_refresh", "admin")
@pytest.mark.parametrize(("size", "partition"), [(1, 4), (200_000, 1)])
async def test_the_sync_producer_refreshes_before_it_refuses(
    flyq_broker: FlyqBroker, size: int, partition: int
) -> None:
    def run() -> list[int]:
        with (
            flyq.sync.connect(flyq_broker.bootstrap_servers) as client,
            flyq.sync.connect(flyq_broker.bootstrap_servers) as other,
        ):
            producer = client.producer()
            producer.send_and_wait("t", b"v", partition=0)
            other.admin.alter_topics({"t": {"num_partitions": 5, "set": {"max.message.bytes": MIB}}})
            deliveries = [producer.send("t", bytes(length), partition=partition) for length in (size, 1)]
            return [delivery.result().offset for delivery in deliveries]

    assert await asyncio.to_thread(run) == [0, 1]


@pytest.mark.slow
@pytest.mark.usefixtures("no_refresh")
@pytest.mark.parametrize("settings", [{}, {"batch_size": 4000}, {"acks": 1}])
async def test_batches_are_split_for_a_lowered_limit(client: Client, admin: Admin, settings: dict[str, Any]) -> None:
    producer = client.producer(**settings)
    await producer.send_and_wait("t", b"v", key=b"k")
    await admin.alter_configs("t", {"max.message.bytes": 1024})
    messages = [flyq.Message(bytes(2000 if n == 30 else 200), b"k", (("n", b"%d" % n),), n + 1) for n in range(60)]
    results: Any = await producer.send_many("t", messages)
    assert isinstance(results[30], e.RecordTooLarge) and isinstance(results.first_error, e.RecordTooLarge)
    assert [result.offset for result in results[:30] + results[31:]] == list(range(1, 60))
    del messages[30]
    records = list((await stored(client)).values())[1:]
    assert [flyq.Message(r.value, r.key, r.headers, r.timestamp) for r in records] == messages
    assert producer.buffered_bytes == 0


@pytest.mark.slow
@pytest.mark.usefixtures("no_refresh")
@pytest.mark.parametrize(("count", "compression"), [(2, "none"), (3, "none"), (5, "zstd")])
async def test_records_are_rerouted_to_a_recreated_topic(
    client: Client, admin: Admin, count: int, compression: str
) -> None:
    producer = client.producer(raise_errors=False, compression=compression)
    await producer.send_many("t", KEYED)
    await admin.delete_topics(["t"])
    await admin.create_topics({"t": {"num_partitions": count}})
    explicit = [producer.send_nowait("t", b"v", key=b"explicit", partition=p) for p in range(3)]
    deliveries = []
    for n in range(300):
        deliveries.append(producer.send_nowait("t", b"%d" % n, key=b"%d" % (n % 10)))
        await asyncio.sleep(0)
    await producer.flush()
    records = await stored(client)
    assert len(records) == 300 + min(count, 3)
    for key in range(10):
        results = [delivery.result() for delivery in deliveries[key::10]]
        assert {r.partition for r in results} == {crc32c(b"%d" % key) % count}
        assert [r.offset for r in results] == sorted(r.offset for r in results)
        assert [records[r.partition, r.offset].value for r in results] == [b"%d" % n for n in range(key, 300, 10)]
    assert [delivery.result().partition for delivery in explicit[:count]] == [0, 1, 2][:count]
    assert all(isinstance(delivery.exception(), e.UnknownPartition) for delivery in explicit[count:])
    assert producer.buffered_bytes == 0


async def test_a_record_that_may_be_in_the_deleted_topic_is_not_sent_again() -> None:
    async with FakeBroker() as fake, flyq.connect(fake.address) as client, client.producer() as producer:
        fake.add_topic("t")
        fake.always[apis.PRODUCE.name] = DROP_AFTER
        delivery = await producer.send("t", b"v")
        await fake.until(lambda: len(fake.seen(apis.PRODUCE)) > 1)
        fake.add_topic("t")
        del fake.always[apis.PRODUCE.name]
        with pytest.raises(e.DeliveryUnknown, match="recreated"):
            await delivery
        assert (await producer.send_and_wait("t", b"w")).offset == 0


@pytest.mark.usefixtures("no_refresh")
async def test_a_deletion_is_not_remembered_after_recreation(client: Client, admin: Admin, producer: Producer) -> None:
    await client.admin.delete_topics(["t"])
    await admin.create_topics(["t"])
    assert (await producer.send_and_wait("t", b"v")).offset == 0


@pytest.mark.slow
async def test_a_default_producer_sends_the_largest_record(client: Client, admin: Admin, producer: Producer) -> None:
    await admin.alter_configs("t", {"max.message.bytes": MAX_BATCH_BYTES})
    sizes = [2, MAX_BATCH_BYTES - 80, 3]
    assert (await producer.send_many("t", [(b"k", bytes(size)) for size in sizes])).first_error is None
    assert [len(r.value or b"") for r in (await stored(client)).values() if r.key == b"k"] == sizes
    with pytest.raises(e.RecordTooLarge, match="max_request_bytes"):
        await client.producer(max_request_bytes=4 * MIB).send_and_wait("t", bytes(5 * MIB))


async def test_topics_on_later_metadata_pages(client: Client, admin: Admin, monkeypatch: pytest.MonkeyPatch) -> None:
    await admin.create_topics(["u", "v"])
    monkeypatch.setattr("flyq.broker.services.metadata.PAGE_PARTITIONS", 1)
    producer = client.producer()
    deliveries = [producer.send_nowait(topic, b"v") for topic in "tuv"]
    assert [(await delivery).topic for delivery in deliveries] == list("tuv")
