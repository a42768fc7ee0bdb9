"""The application of the Kubernetes tests, which runs as a process of its own, so that it uses the cluster's DNS.

Arguments: `load` or `read`, a topic, and `Access` as JSON. It prints events as JSON lines. `load` runs a native and a
Kafka producer and a group of each until it is killed. The producers stop when the input ends. `read` reads the topic
once with each client. A record's value is its number among the records with its key.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import os
import sys
import threading
import time
from collections.abc import Iterator
from typing import NamedTuple

from confluent_kafka import Consumer, KafkaError, Producer, TopicPartition

import flyq
from flyq.client.api import Client
from flyq.model.errors import FlyqError

KEYS = {client: [f"{client}-{number}" for number in range(12)] for client in ("native", "kafka")}
_PAUSE_SECONDS = 0.1
_PATIENCE_MS = 1_800_000


class Access(NamedTuple):
    """The native client's settings, and those of librdkafka."""

    address: str
    authority: str
    user: str
    password: str
    kafka: dict[str, object]

    def connect(self) -> Client:
        return flyq.connect(self.address, ssl=self.authority, user=self.user, password=self.password)

    def as_user(self, user: str, password: str) -> Access:
        kafka = self.kafka | {"sasl.username": user, "sasl.password": password}
        return self._replace(user=user, password=password, kafka=kafka)


def emit(*event: object) -> None:
    os.write(sys.stdout.fileno(), f"{json.dumps(event)}\n".encode())


def records(client: str) -> Iterator[tuple[bytes, bytes, list[tuple[str, bytes]]]]:
    for number in itertools.count():
        for key in KEYS[client]:
            yield key.encode(), b"%d" % number, [("copy", b"%d" % number)]


def received(reader: str, key: bytes, value: bytes, headers: list[tuple[str, bytes]]) -> None:
    assert [*headers] == [("copy", value)]
    emit(reader, key.decode(), int(value))


async def produce_native(client: Client, topic: str, input_reader: threading.Thread) -> None:
    async def acknowledged(delivery: asyncio.Future[object], key: bytes, value: bytes) -> None:
        await delivery
        emit("acknowledged", key.decode(), int(value))

    async with client.producer(delivery_timeout_ms=_PATIENCE_MS) as producer, asyncio.TaskGroup() as tasks:
        for key, value, headers in itertools.takewhile(lambda _: input_reader.is_alive(), records("native")):
            tasks.create_task(acknowledged(await producer.send(topic, value, key=key, headers=headers), key, value))
            await asyncio.sleep(_PAUSE_SECONDS)


async def produce_kafka(access: Access, topic: str, input_reader: threading.Thread) -> None:
    def acknowledged(error: KafkaError | None, message) -> None:
        assert error is None, error
        emit("acknowledged", message.key().decode(), int(message.value()))

    producer = Producer(access.kafka | {"enable.idempotence": True, "delivery.timeout.ms": _PATIENCE_MS})
    pending = records("kafka")
    while input_reader.is_alive() or len(producer):
        if input_reader.is_alive():
            key, value, headers = next(pending)
            producer.produce(topic, value, key, headers=headers, on_delivery=acknowledged)
        producer.poll(0)
        await asyncio.sleep(_PAUSE_SECONDS)


async def consume_native(client: Client, topic: str) -> None:
    async with client.consumer(topic, group_id="native", auto_offset_reset="earliest") as consumer:
        async for record in consumer:
            received("native group", record.key, record.value, record.headers)


async def consume_kafka(access: Access, topic: str) -> None:
    consumer = Consumer(access.kafka | {"group.id": "kafka", "auto.offset.reset": "earliest"})
    consumer.subscribe([topic])
    while True:
        for message in consumer.consume(1000, 0):
            if message.error() is None:  # The client recovers from errors, or else the test misses records.
                received("kafka group", message.key(), message.value(), message.headers())
        await asyncio.sleep(_PAUSE_SECONDS)


async def watch_brokers(client: Client) -> None:
    """Report each change of the brokers' incarnations, or of which brokers have a replica out of sync."""
    last, index = None, 0
    while True:
        asked_at = time.monotonic()
        with contextlib.suppress(FlyqError):
            cluster = await client.admin.describe_cluster()
            incarnations = [(broker.broker_id, broker.incarnation) for broker in cluster.brokers]
            behind = [item.broker_id for item in cluster.brokers if item.fenced or item.in_sync < item.replicas]
            if cluster.index >= index:
                if (incarnations, behind) != last:
                    emit("brokers", asked_at, incarnations, behind)
                last, index = (incarnations, behind), cluster.index
        await asyncio.sleep(2 * _PAUSE_SECONDS)


async def load(access: Access, topic: str) -> None:
    input_reader = threading.Thread(target=sys.stdin.read, daemon=True)
    input_reader.start()
    async with access.connect() as client, asyncio.TaskGroup() as tasks:
        for job in (consume_native(client, topic), consume_kafka(access, topic), watch_brokers(client)):
            tasks.create_task(job)
        await asyncio.gather(produce_native(client, topic, input_reader), produce_kafka(access, topic, input_reader))
        emit("flushed")


async def read(access: Access, topic: str) -> None:
    async with access.connect() as client, client.consumer(topic, auto_offset_reset="earliest") as native:
        description = (await client.admin.describe_topics([topic]))[topic]
        partitions = [flyq.TopicPartition(topic, item.partition) for item in description.partitions]
        ends = await native.end_offsets(partitions)
        while any([await native.position(partition) < end for partition, end in ends.items()]):
            for record in itertools.chain.from_iterable((await native.getmany(timeout_ms=100)).values()):
                received("native reader", record.key, record.value, record.headers)
    settings = {"group.id": "reader", "auto.offset.reset": "earliest", "enable.partition.eof": True}
    kafka = Consumer(access.kafka | settings | {"enable.auto.commit": False})
    kafka.assign([TopicPartition(topic, partition.partition) for partition in partitions])
    finished = set()
    while len(finished) < len(partitions):
        message = kafka.poll()
        if message.error() is None:
            received("kafka reader", message.key(), message.value(), message.headers())
        elif message.error().code() == KafkaError._PARTITION_EOF:
            finished.add(message.partition())
    kafka.close()


if __name__ == "__main__":
    asyncio.run({"load": load, "read": read}[sys.argv[1]](Access(*json.loads(sys.argv[3])), sys.argv[2]))
