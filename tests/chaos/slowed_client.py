"""A client that works off a backlog, in its own process so that it can have its own link. It runs until it is killed.

    python -m tests.chaos.slowed_client KIND BOOTSTRAP NAME TRANSACTION_TIMEOUT_MS

NAME is its client id, group and transactional id. It reads the topic NAME.in and writes NAME.out.
"""

from __future__ import annotations

import asyncio
import logging
import sys

import confluent_kafka

import flyq
from flyq.model.limits import MIB

STARTED = "client started"
RECORD_BYTES = 2_000
BACKLOG = 7_500
"""Twice the records that a bottleneck allows while it is measured."""


def numbered(number: int, size: int = RECORD_BYTES) -> bytes:
    return (b"%d" % number).ljust(size)


async def _run(client: flyq.Client, name: str, timeout_ms: int) -> None:
    """Write one large record for each small one, exactly once."""
    async with (
        client.producer(transactional_id=name, transaction_timeout_ms=timeout_ms) as producer,
        client.consumer(f"{name}.in", group_id=name, auto_offset_reset="earliest") as consumer,
    ):

        async def handle(record: flyq.ConsumerRecord) -> None:
            await producer.send(f"{name}.out", numbered(record.offset))

        await consumer.run(handle, exactly_once=producer)


async def _producer(client: flyq.Client, name: str, _: int) -> None:
    """Send as fast as the buffer allows. The default buffer would hold more than can be sent before it expires."""
    async with client.producer(buffer_memory=4 * MIB) as producer:
        for number in range(BACKLOG):
            await producer.send(f"{name}.out", numbered(number))
        await asyncio.Event().wait()


async def _group(client: flyq.Client, name: str, _: int) -> None:
    """Read large records, with automatic commits."""
    async with client.consumer(f"{name}.in", group_id=name, auto_offset_reset="earliest") as consumer:
        async for _record in consumer:
            pass


async def _relay(client: flyq.Client, name: str, _: int) -> None:
    """Read large records. After each poll, wait for small writes and a commit on the same connections."""
    options = {"group_id": name, "auto_offset_reset": "earliest", "enable_auto_commit": False}
    async with client.producer() as producer, client.consumer(f"{name}.in", **options) as consumer:
        written = 0
        while True:
            for records in (await consumer.getmany(timeout_ms=1000)).values():
                end = max(written, records[-1].offset + 1)  # a rebalance can repeat records
                await producer.send_many(f"{name}.out", [numbered(number, 0) for number in range(written, end)])
                await producer.flush()
                written = end
                await consumer.commit()


def _kafka(bootstrap: str, name: str) -> None:
    """Read large records with librdkafka, with automatic commits."""
    settings = {"bootstrap.servers": bootstrap, "client.id": name, "group.id": name, "auto.offset.reset": "earliest"}
    consumer = confluent_kafka.Consumer(settings)
    consumer.subscribe([f"{name}.in"])
    while True:
        consumer.poll(1)


_NATIVE = {"run": _run, "producer": _producer, "group": _group, "relay": _relay}
KINDS = (*_NATIVE, "kafka")
READERS = ("group", "relay", "kafka")
WRITERS = ("run", "producer", "relay")


async def main(kind: str, bootstrap: str, name: str, timeout_ms: str) -> None:
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(message)s")
    async with flyq.connect(bootstrap, client_id=name) as client:
        await _NATIVE[kind](client, name, int(timeout_ms))


if __name__ == "__main__":
    print(STARTED, flush=True)
    if sys.argv[1] == "kafka":
        _kafka(*sys.argv[2:4])
    else:
        asyncio.run(main(*sys.argv[1:]))
