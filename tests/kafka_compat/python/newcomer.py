"""The Python clients in the `handover` check. Each prints the offset of its first record."""

from __future__ import annotations

import asyncio
import sys

CLIENT, ADDRESS, GROUP, TOPIC = sys.argv[1:]
SETTINGS = {"group_id": GROUP, "auto_offset_reset": "earliest", "max_poll_interval_ms": 15_000}
CLASSIC_SETTINGS = SETTINGS | {"bootstrap_servers": ADDRESS, "session_timeout_ms": 15_000}


def with_confluent(protocol: str) -> int:
    from confluent_kafka import Consumer, KafkaException

    settings = CLASSIC_SETTINGS if protocol == "classic" else SETTINGS | {"bootstrap_servers": ADDRESS}
    dotted = {name.replace("_", "."): value for name, value in settings.items()}
    with Consumer(dotted | {"group.protocol": protocol, "log_level": 0}) as consumer:
        consumer.subscribe([TOPIC])
        while (record := consumer.poll(1)) is None:
            pass
        if record.error():
            raise KafkaException(record.error())
        return record.offset()


def with_kafka_python() -> int:
    from kafka import KafkaConsumer

    with KafkaConsumer(TOPIC, **CLASSIC_SETTINGS) as consumer:
        return next(consumer).offset


async def with_aiokafka() -> int:
    from aiokafka import AIOKafkaConsumer

    async with AIOKafkaConsumer(TOPIC, **CLASSIC_SETTINGS) as consumer:
        return (await consumer.getone()).offset


async def with_flyq() -> int:
    import flyq

    async with flyq.connect(ADDRESS) as client, client.consumer(TOPIC, **SETTINGS) as consumer:
        return (await anext(aiter(consumer))).offset


CLIENTS = {
    "librdkafka-classic": lambda: with_confluent("classic"),
    "librdkafka-848": lambda: with_confluent("consumer"),
    "kafka-python": with_kafka_python,
    "aiokafka": lambda: asyncio.run(with_aiokafka()),
    "flyq": lambda: asyncio.run(with_flyq()),
}
print(CLIENTS[CLIENT]())
