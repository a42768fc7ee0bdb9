"""Turns each transfer into a debit and a credit, exactly once: `python ledger.py NAME`.

Workers share the partitions. Each needs its own name, which it keeps when it restarts.
"""

import asyncio
import os
import sys
from dataclasses import dataclass

import flyq
from flyq import codecs

TRANSFERS, ENTRIES, REJECTED = "transfers", "entries", "transfers-rejected"
GROUP = "ledger"


@dataclass
class Transfer:
    payer: str
    payee: str
    cents: int


async def run(name: str) -> None:
    async with flyq.connect(os.environ.get("FLYQ_BOOTSTRAP_SERVERS", "localhost:7171")) as client:
        # After a restart, the transactional id aborts the previous process's open transaction, and the instance id
        # takes over its partitions without waiting for its session to expire.
        producer = client.producer(
            transactional_id=f"{GROUP}-{name}", key_serializer=codecs.text(), value_serializer=codecs.json(int)
        )
        consumer = client.consumer(
            TRANSFERS,
            group_id=GROUP,
            group_instance_id=name,
            value_deserializer=codecs.json(Transfer),
        )

        async def book(record: flyq.ConsumerRecord[bytes, Transfer], producer: flyq.Producer[str, int]) -> None:
            transfer = record.value
            if transfer is None or transfer.cents <= 0:
                raise ValueError("a transfer needs a positive amount")
            await producer.send(ENTRIES, -transfer.cents, key=transfer.payer)
            await producer.send(ENTRIES, transfer.cents, key=transfer.payee)

        async with producer, consumer:
            await consumer.run(
                book, producer=producer, exactly_once=producer, retry=flyq.Retry(attempts=1), dead_letter_topic=REJECTED
            )


if __name__ == "__main__":
    asyncio.run(run(sys.argv[1]))
