"""The Python clients in the `incident` check. Each prints the partition and offset of every record.

They commit automatically and have their default heartbeats, as most applications do.
"""

from __future__ import annotations

import asyncio
import os
import sys

CLIENT, ADDRESS, GROUP, TOPIC = sys.argv[1:]
SETTINGS = {"group_id": GROUP, "auto_offset_reset": "earliest"}


def handle(partition: int, offset: int) -> None:
    os.write(1, b"%d %d\n" % (partition, offset))


def with_confluent(options: dict[str, str]) -> None:
    from confluent_kafka import Consumer

    settings = {"bootstrap.servers": ADDRESS, "group.id": GROUP, "auto.offset.reset": "earliest", "log_level": 0}
    with Consumer(settings | options) as consumer:
        consumer.subscribe([TOPIC])
        while True:
            if (record := consumer.poll(1)) is not None and not record.error():
                handle(record.partition(), record.offset())


def with_kafka_python() -> None:
    from kafka import KafkaConsumer

    for record in KafkaConsumer(TOPIC, bootstrap_servers=ADDRESS.split(","), **SETTINGS):
        handle(record.partition, record.offset)


async def with_aiokafka() -> None:
    from aiokafka import AIOKafkaConsumer

    async with AIOKafkaConsumer(TOPIC, bootstrap_servers=ADDRESS, **SETTINGS) as consumer:
        async for record in consumer:
            handle(record.partition, record.offset)


async def with_flyq() -> None:
    import flyq

    async with flyq.connect(ADDRESS) as client, client.consumer(TOPIC, **SETTINGS) as consumer:
        async for record in consumer:
            handle(record.partition, record.offset)


def with_flyq_handler() -> None:
    import flyq.sync

    with flyq.sync.connect(ADDRESS) as client, client.consumer(TOPIC, **SETTINGS) as consumer:
        consumer.run(lambda record: handle(record.partition, record.offset))


CLIENTS = {
    "librdkafka-eager": lambda: with_confluent({}),
    "librdkafka-cooperative": lambda: with_confluent({"partition.assignment.strategy": "cooperative-sticky"}),
    "librdkafka-848": lambda: with_confluent({"group.protocol": "consumer"}),
    "kafka-python": with_kafka_python,
    "aiokafka": lambda: asyncio.run(with_aiokafka()),
    "flyq": lambda: asyncio.run(with_flyq()),
    "flyq-handler": with_flyq_handler,
}
CLIENTS[CLIENT]()
