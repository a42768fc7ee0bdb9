"""The timed runs of a handler that awaits a millisecond: in a group, in a queue, and in tasks written by hand."""

from __future__ import annotations

import asyncio
from typing import Any

from bench.headline.meter import Meter, Sample
from bench.transactions import flyq_clients
from bench.transactions.job import CopyJob
from flyq import Client, ConsumerRecord, connect

_CONCURRENCY = 100
_WAIT_SECONDS = 0.001
_QUEUED_RECORDS = 1000
"""As many as `run` reads ahead."""


async def measure(job: CopyJob, meter: Meter) -> Sample:
    await flyq_clients.fill(job)
    async with connect(job.address) as client:
        count = await (_tasks if job.client == "tasks" else _run)(client, job, meter)
    await flyq_clients.verify(job, [count])
    return meter.sample()


async def _tasks(client: Client, job: CopyJob, meter: Meter) -> int:
    """Pass the records to a fixed set of tasks. Unlike `run`, this keeps no order, and commits only at the end."""
    queue: asyncio.Queue[ConsumerRecord] = asyncio.Queue(_QUEUED_RECORDS)
    count, [name] = 0, job.groups

    async def work() -> None:
        while True:
            await queue.get()
            await asyncio.sleep(_WAIT_SECONDS)
            queue.task_done()

    consumer = client.consumer(job.topic, group_id=name, auto_offset_reset="earliest", enable_auto_commit=False)
    async with consumer, asyncio.TaskGroup() as tasks:
        workers = [tasks.create_task(work()) for _ in range(_CONCURRENCY)]
        async for record in consumer:
            count += 1
            if count == 1:
                meter.start()
            await queue.put(record)
            if count == job.records:
                break
        await queue.join()
        await consumer.commit()
        meter.stop(count)
        for worker in workers:
            worker.cancel()
    return count


async def _run(client: Client, job: CopyJob, meter: Meter) -> int:
    """Timed from the first record until the last is committed or accepted."""
    count, [name] = 0, job.groups
    reader: Any
    if job.is_queue:
        reader = client.worker(job.topic, group_id=name)
    else:
        reader = client.consumer(job.topic, group_id=name, auto_offset_reset="earliest")

    async def handler(record: ConsumerRecord) -> None:
        nonlocal count
        count += 1
        if count == 1:
            meter.start()
        elif count == job.records:
            tasks.create_task(reader.aclose())
        await asyncio.sleep(_WAIT_SECONDS)

    async with reader, asyncio.TaskGroup() as tasks:
        await reader.run(handler, concurrency=_CONCURRENCY, dead_letter_topic=None)
        meter.stop(count)
    return count
