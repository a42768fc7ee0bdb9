"""Producers with a schema codec: order, registration, refusals and outages."""

import asyncio
import enum
from dataclasses import dataclass

import pydantic
import pytest

import flyq
from flyq import codecs, errors
from flyq.client.cluster.cluster import Cluster
from flyq.client.schemas import http_registry
from flyq.protocol.apis import DESCRIBE_SCHEMAS
from tests.support.waiting import until

pytestmark = pytest.mark.slow


@dataclass
class Order:
    id: int


async def ids(client, topic):
    batches = client.read(topic, value_deserializer=codecs.schema(Order))
    return [record.value.id async for batch in batches for record in batch.records]


@pytest.mark.parametrize("is_transactional", [False, True])
async def test_sends_keep_their_order_during_the_registration(client, topic, relay, is_transactional):
    relay.is_open.clear()
    options = {"transactional_id": topic} if is_transactional else {}
    async with client.producer(value_serializer=codecs.schema(Order, registry=relay.url), **options) as producer:

        async def send():
            producer.send_nowait(topic, Order(0))
            many = asyncio.ensure_future(producer.send_many(topic, [Order(1), Order(2)]))
            await until(lambda: relay.requests)  # the event loop is free meanwhile
            await producer.send(topic, Order(3))
            waiting = asyncio.ensure_future(producer.send_and_wait(topic, Order(4)))
            await asyncio.sleep(0)
            producer.send_nowait(topic, Order(5))
            relay.is_open.set()
            await asyncio.gather(many, waiting)
            await producer.send(topic, Order(6))

        if is_transactional:
            async with producer.transaction():
                await send()
        else:
            await send()
    assert await ids(client, topic) == [*range(7)]


async def test_a_full_buffer_waits_for_the_registration(client, topic):
    async with client.producer(value_serializer=codecs.schema(Order), buffer_memory=2048) as producer:
        for number in range(100):
            await producer.send(topic, Order(number))
    assert await ids(client, topic) == [*range(100)]


async def test_equal_keys_share_a_partition_before_and_after_the_registration(client):
    await client.admin.create_topics({"keyed": {"num_partitions": 16}})
    async with client.producer(key_serializer=codecs.schema(format="avro", definition='"string"')) as producer:
        early = [producer.send_nowait("keyed", b"", key=key) for key in "abcdef"]
        partitions = [(await delivery).partition for delivery in early]
        assert partitions == [(await producer.send_and_wait("keyed", b"", key=key)).partition for key in "abcdef"]


async def test_the_latest_schema_gets_the_value_as_it_was_sent(client, topic):
    async with client.producer(value_serializer=codecs.schema()) as producer:
        with pytest.raises(errors.NotRegistered, match=f"flyq admin schemas register {topic}-value"):
            await producer.send_and_wait(topic, {"id": 0})
        async with client.producer(value_serializer=codecs.schema(Order)) as other:
            await other.send(topic, Order(1))
        invalid = producer.send_nowait(topic, {"id": "x"})
        producer.send_nowait(topic, value := {"id": 2})
        value["id"] = 3
        with pytest.raises(errors.InvalidRecord, match="id"):
            await invalid
    assert await ids(client, topic) == [1, 2]


@pytest.mark.parametrize("form", ["avro", "json"])
async def test_a_model_evolves_unless_the_change_is_incompatible(client, topic, form):
    async def send(value, **options):
        async with client.producer(value_serializer=codecs.schema(type(value), format=form, **options)) as producer:
            await producer.send_and_wait(topic, value)

    first = pydantic.create_model("Order", id=(int, ...))
    second = pydantic.create_model("Order", id=(int, ...), note=(str | None, None), tags=(list[str], []))
    broken = pydantic.create_model("Order", id=(int, ...), currency=(str, ...))
    await send(first(id=1))
    with pytest.raises(errors.NotRegistered, match=f"cannot be found under subject {topic}-value"):
        await send(second(id=2), register=False)
    await send(second(id=2, note="gift"))
    await send(first(id=3), register=False)
    with pytest.raises(errors.RegistryRefused, match="currency"):
        await send(broken(id=4, currency="EUR"))
    assert await ids(client, topic) == [1, 2, 3]
    batches = client.read(topic, value_deserializer=codecs.schema(second))
    assert [record.value.note async for batch in batches for record in batch.records] == [None, "gift", None]


async def test_a_misspelled_topic_registers_nothing(client, relay):
    async with client.producer(value_serializer=codecs.schema(Order, registry=relay.url)) as producer:
        with pytest.raises(errors.UnknownTopic):
            await producer.send_and_wait("ordres", Order(1))
    assert not relay.requests


async def test_an_outage_delays_records_until_their_timeout(client, topic, relay):
    relay.answer = 503, b"{}"
    codec = codecs.schema(Order, registry=relay.url.replace("//", "//me:p%40ss@"))
    async with client.producer(value_serializer=codec, delivery_timeout_ms=400) as producer:
        with pytest.raises(errors.DeliveryTimeout, match=r"nothing was written.*503"):
            await producer.send_and_wait(topic, Order(1))
    async with client.producer(value_serializer=codec) as producer:
        relay.requests.clear()
        await producer.send(topic, Order(2))
        await until(lambda: len(relay.requests) > 1)
        relay.answer = None
    assert await ids(client, topic) == [2]
    assert relay.requests[0][2] == "Basic bWU6cEBzcw=="


async def test_an_exactly_once_handler_sends_before_the_registration(client, topic):
    async with client.producer() as producer:
        await producer.send_many(topic, [b"1", b"3", b"5"])

    async def handle(record, producer):
        producer.send_nowait(f"{topic}.out", Order(int(record.value)))
        await producer.send_many(f"{topic}.out", [Order(int(record.value) + 1)])

    async def is_done():
        return await ids(client, f"{topic}.out") == [1, 2, 3, 4, 5, 6]

    assert not await is_done()  # caches the topic's metadata
    async with (
        client.producer(transactional_id=topic, value_serializer=codecs.schema(Order)) as producer,
        client.consumer(topic, group_id=topic, auto_offset_reset="earliest") as consumer,
    ):
        run = asyncio.ensure_future(consumer.run(handle, producer=producer, exactly_once=producer, concurrency=1))
        await until(is_done, check=lambda: run.done() and run.result())
    await run


@pytest.mark.parametrize("is_transactional", [False, True])
def test_the_blocking_client(broker, topic, is_transactional):
    codec = codecs.schema(Order)
    client = flyq.sync.connect(broker.bootstrap_servers)
    producer = client.producer(value_serializer=codec, transactional_id=topic if is_transactional else None)
    if is_transactional:
        with producer.transaction():
            producer.send_nowait(topic, Order(1))
            producer.send_many(topic, [Order(2), None])
    else:
        producer.send_nowait(topic, Order(1))  # connects
        producer.send_many(topic, [Order(2), None])
    with client, client.consumer(topic, value_deserializer=codec, auto_offset_reset="earliest") as consumer:
        assert [consumer.getone().value for _ in range(3)] == [Order(1), Order(2), None]


def test_the_blocking_clients_timeout_ends_a_registration(broker, topic, relay):
    relay.is_open.clear()
    with flyq.sync.connect(broker.bootstrap_servers) as client:
        producer = client.producer(value_serializer=codecs.schema(Order, registry=relay.url))
        with pytest.raises(TimeoutError), flyq.sync.timeout(0.2):
            producer.send(topic, Order(1))


async def test_one_codec_has_other_ids_in_another_cluster(client, topic, flyq_broker):
    codec = codecs.schema(Order, format="json")
    await flyq_broker.aio.create_topic(topic)
    async with flyq.connect(flyq_broker.bootstrap_servers) as other:
        for each in (client, other):
            async with each.producer(value_serializer=codec) as producer:
                await producer.send(topic, Order(1))
    assert [record.value for record in await flyq_broker.aio.read_records(topic, value_deserializer=codec)] == [
        Order(1)
    ]


async def test_a_refusal_names_the_value_that_has_made_an_enum_a_string(client, topic):
    async def send(*values):
        status = enum.Enum("Status", {f"VALUE_{number}": value for number, value in enumerate(values)})
        model = pydantic.create_model("Order", status=(status, ...))
        async with client.producer(value_serializer=codecs.schema(model)) as producer:
            await producer.send_and_wait(topic, model(status="new"))

    await send("new")
    with pytest.raises(errors.RegistryRefused, match="'in-transit' is not a name in Avro"):
        await send("new", "in-transit")


async def test_an_earlier_broker_without_the_extra_is_an_outage(client, topic, monkeypatch):
    request, failures = Cluster.request, [errors.UsageError("on the broker, schemas need FlyQ's schema extra")]

    async def fail_once(cluster, connection, api, *arguments, **options):
        if api is DESCRIBE_SCHEMAS and failures:
            raise failures.pop()
        return await request(cluster, connection, api, *arguments, **options)

    monkeypatch.setattr(Cluster, "request", fail_once)
    async with client.producer(value_serializer=codecs.schema(Order)) as producer:
        await producer.send_and_wait(topic, Order(1))
    assert not failures and await ids(client, topic) == [1]


def test_a_plain_handler_uses_no_attempt_for_the_registry(broker, topic, relay, monkeypatch):
    monkeypatch.setattr(http_registry, "_TIMEOUT_SECONDS", 0.5)
    relay.answer, calls = (503, b""), []

    def handle(record, producer):
        calls.append(record)
        if len(calls) == 2:
            relay.answer = None
        producer.send(f"{topic}.out", Order(1))
        raise flyq.Fail("sent")

    with flyq.sync.connect(broker.bootstrap_servers) as client:
        with client.producer() as plain:
            plain.send(topic, b"1")
        with (
            client.producer(value_serializer=codecs.schema(Order, registry=relay.url)) as producer,
            client.consumer(topic, group_id=topic) as consumer,
            pytest.raises(errors.HandlerFailed, match="sent"),
        ):
            consumer.run(handle, producer=producer, retry=flyq.Retry(1, "10ms"))
