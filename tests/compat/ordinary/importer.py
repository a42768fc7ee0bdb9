"""Imports three small files with `raise_errors`, skips one that is refused, and prints what a reader gets."""

import asyncio

import flyq

FILES = {"monday": "ledger", "tuesday": "refunds", "wednesday": "ledger"}


async def main():
    async with flyq.connect(**flyq.connection_settings()) as client:
        await client.admin.create_topics(
            {"ledger": {"num_partitions": 6}, "refunds": {"configs": {"validators": "key-required"}}}
        )
        async with client.producer(raise_errors=True) as producer:
            for day, topic in FILES.items():
                await producer.send_many(topic, [f"{day} {row}".encode() for row in range(100)])
                try:
                    await asyncio.wait_for(producer.flush(), 60)
                except flyq.errors.DeliveryFailed as error:
                    print(day, error.details["records"], "refused")
        rows = {}
        async for batch in client.read("ledger"):
            for record in batch.records:
                day, row = record.value.decode().split()
                rows.setdefault(day, []).append(int(row))
        for day in sorted(rows):
            print(day, len(rows[day]), "in order" if rows[day] == sorted(rows[day]) else "shuffled")


asyncio.run(main())
