"""A client that works off a backlog, in its own process so that it can have its own link. It runs until it is killed.

    python -m tests.chaos.slowed_client KIND BOOTSTRAP NAME TRANSACTION_TIMEOUT_MS

NAME is its client id, group and transactional id. It reads the topic NAME.in and writes NAME.out.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import sys

import flyq
from flyq.model.limits import MIB

RECORD_BYTES = 2_000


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
        for number in itertools.count():
            await producer.send(f"{name}.out", numbered(number))


async def _group(client: flyq.Client, name: str, _: int) -> None:
    """Read large records, with automatic commits."""
    async with client.consumer(f"{name}.in", group_id=name, auto_offset_reset="earliest") as consumer:
        async for _record in consumer:
            pass


KINDS = {"run": _run, "producer": _producer, "group": _group}


async def main(kind: str, bootstrap: str, name: str, timeout_ms: str) -> None:
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(message)s")
    async with flyq.connect(bootstrap, client_id=name) as client:
        await KINDS[kind](client, name, int(timeout_ms))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
