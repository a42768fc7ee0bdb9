"""Ordinary applications that run until they are killed. Each has a group and a topic named PREFIX-KIND.

Arguments: the broker's address, the prefix, and a file whose creation makes every application hang.
"""

import asyncio
import sys
import time
from datetime import timedelta
from pathlib import Path

import flyq

ADDRESS, PREFIX, HANG_FILE = sys.argv[1:]


async def handle(record=None):
    if await asyncio.to_thread(Path(HANG_FILE).exists):
        await asyncio.Event().wait()


async def read(client, name, **settings):
    async with client.consumer(name, group_id=name, **settings) as consumer:
        async for record in consumer:
            await handle(record)


async def never_commit(client, name):
    await read(client, name, enable_auto_commit=False)


async def drop_topic(client, name):
    async with client.consumer("short", group_id=name) as consumer:
        await consumer.getone()
        await consumer.commit()
    await read(client, name)


async def assign_manually(client, name):
    async with client.consumer(
        partitions=[flyq.TopicPartition(name, 0)], group_id=name, enable_auto_commit=False
    ) as consumer:
        while True:
            await handle(await consumer.getmany(timeout_ms=100))
            await asyncio.sleep(2)
            await consumer.commit()


async def transform(client, name):
    async def copy(record, producer):
        await handle()
        await producer.send("output", record.value)

    async with client.producer(transactional_id=name) as producer, client.consumer(name, group_id=name) as consumer:
        await consumer.run(copy, producer=producer, exactly_once=producer)


async def work(client, name, **options):
    async with client.worker(name, group_id=name, **options) as worker:
        await worker.run(handle, concurrency=1, dead_letter_topic=None)


async def work_with_schedule(client, name):
    await work(client, name, schedules=[flyq.Schedule("tick", name, b"tick", every=1)])


async def work_with_delay(client, name):
    async with client.producer() as producer:  # the fifth day of a delay of six
        sent_ms = int(time.time() - 5 * 86_400) * 1000
        await producer.send(name, b"later", timestamp=sent_ms, headers=flyq.not_before(timedelta(days=1)))
    await work(client, name)


async def main():
    applications = {
        "old": read, "uncommitted": never_commit, "dropped": drop_topic, "manual": assign_manually,
        "transactions": transform, "scheduled": work_with_schedule, "delayed": work_with_delay,
    }  # fmt: skip
    async with flyq.connect(ADDRESS) as client:
        await asyncio.gather(*(run(client, f"{PREFIX}-{kind}") for kind, run in applications.items()))


asyncio.run(main())
