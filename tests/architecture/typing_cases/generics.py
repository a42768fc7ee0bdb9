"""The types of clients and typed records. mypy reports an unused `type: ignore`, so each one asserts an error."""

from dataclasses import dataclass
from typing import Any, assert_type

import flyq
from flyq import Admin, Consumer, Producer, codecs
from flyq.client.admin.topics import TopicOutcome
from flyq.errors import UnknownTopic
from flyq.plugins import IndexCandidate, Partitioner

IMPORTED = UnknownTopic, IndexCandidate, Partitioner
from flyq import Prodcer  # type: ignore[attr-defined]  # noqa: E402, F401

_ = flyq.conect  # type: ignore[attr-defined]
_ = flyq.sync.conect  # type: ignore[attr-defined]
_ = flyq.errors.UnknownTopc  # type: ignore[attr-defined]

client = assert_type(flyq.connect("host"), flyq.Client)
client.producer(acks="some")  # type: ignore[arg-type]
assert_type(client.producer(acks="all"), Producer)
assert_type(client.producer(acks=1).send_nowait("t"), flyq.Delivery)
assert_type(client.consumer("t"), Consumer)
assert_type(client.admin, Admin)

blocking = flyq.sync.connect("host")
blocking.producer(acks="some")  # type: ignore[arg-type]
blocking.admin.create_topics(["t"], timeout=1)  # type: ignore[call-arg]
assert_type(blocking.producer(acks=0), flyq.sync.Producer)
assert_type(blocking.admin.create_topics(["t"], timeout_ms=1), dict[str, TopicOutcome])
assert_type(blocking.consumer("t").position(flyq.TopicPartition("t", 0)), int)


@dataclass
class Order:
    id: int


def on_bytes(record: flyq.ConsumerRecord) -> None:
    assert_type(record.value, bytes | None)


def on_order(record: flyq.ConsumerRecord[str, Order]) -> None: ...


def on_orders(records: list[flyq.ConsumerRecord[str, Order]]) -> None: ...


async def untyped(consumer: Consumer, producer: Producer) -> None:
    assert_type((await consumer.getone()).key, bytes | None)
    await consumer.run(on_bytes)
    await consumer.run(on_orders, batch_size=10)  # type: ignore[arg-type]
    await consumer.run(lambda record: record.offset)
    await consumer.run(lambda records: records[0].offset, batch_size=10)
    messages = [flyq.Message(b"v"), flyq.Message(None, b"k")]
    await producer.send_many("t", messages)
    await client.producer().send("t", "text")  # type: ignore[arg-type]


async def typed() -> None:
    async with client.consumer(["t"], key_deserializer=bytes.decode, value_deserializer=codecs.json(Order)) as orders:
        async for record in orders:
            assert_type(record.key, str | None)
            assert_type(record.value, Order | None)
        async for batch in orders.batches():
            assert_type(batch.records[0].value, Order | None)
        await orders.run(on_order)
        await orders.run(on_orders, batch_size=10, batch_wait_ms=5)
        await orders.run(on_bytes)  # type: ignore[arg-type]
    async with client.producer(value_serializer=codecs.cbor(Order)) as producer:
        await producer.send_many("t", [Order(1), (b"k", None), flyq.Message(Order(2))])
        await producer.send("t", b"v")  # type: ignore[arg-type]


with blocking.consumer("t", value_deserializer=codecs.json(list[int])) as lists:
    assert_type(next(iter(lists)), flyq.ConsumerRecord[bytes, list[int]])
    assert_type(next(lists.batches()).records[0].value, list[int] | None)
assert_type(blocking.consumer("t", value_deserializer=lambda data: len(data)).getone().value, int | None)
assert_type(blocking.producer(key_serializer=codecs.json()), flyq.sync.Producer[Any, bytes])
