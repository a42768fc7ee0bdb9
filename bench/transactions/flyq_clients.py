"""The timed loops of FlyQ's client."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import time
from collections.abc import Awaitable, Callable
from typing import Any, cast

from bench.headline.meter import Meter, Sample
from bench.headline.records import CHUNK, Record
from bench.stats import latency_ms
from bench.transactions.job import CopyJob, verify_copy
from bench.transactions.plan import BULK_ACTIONS, COMMIT_SECONDS
from flyq import Client, ConsumerRecord, Producer, connect
from flyq.errors import TransactionAborted


async def measure(job: CopyJob, meter: Meter) -> Sample:
    await fill(job)
    if job.action in BULK_ACTIONS:
        copy = {"loop": _loop, "batch": _batches}.get(job.client, _pipeline)
        async with connect(job.address) as client:
            counts, sample = [await copy(client, job, meter)], {}
    else:
        counts, sample = await _transactions(job, meter)
    await verify(job, counts)
    return meter.sample() | sample


async def fill(job: CopyJob) -> None:
    records = job.input
    gc.freeze()
    async with connect(job.address) as client, client.producer() as producer:
        for start in range(0, len(records), 10 * CHUNK):
            await producer.send_many(job.topic, records[start : start + 10 * CHUNK])


async def verify(job: CopyJob, counts: list[int]) -> None:
    """Check the commits and the output against each worker's count. Raises `RuntimeError`."""
    gc.disable()  # the timed part is over, and collections would take most of the check's time
    async with connect(job.address) as client:
        offsets = [await _count_committed(client, job, group) for group in job.groups]
        verify_copy(job, counts, offsets, await _read(client, job.output))


async def _count_committed(client: Client, job: CopyJob, group: str) -> int:
    if job.is_queue:
        return job.records - sum(lag.records for lag in (await client.admin.group_lag(group)).values())
    return sum(commit.offset for commit in (await client.admin.group_offsets(group)).values())


async def _read(client: Client, topic: str) -> list[Record]:
    """Return a topic's committed records."""
    records: list[Any] = []
    async with client.consumer(topic, auto_offset_reset="earliest") as consumer:
        while any(lag.records for lag in (await consumer.lag()).values()):
            for polled in (await consumer.getmany(timeout_ms=100, max_records=100 * CHUNK)).values():
                records += [(record.key, record.value, record.headers) for record in polled]
    return cast("list[Record]", records)


async def _transactions(job: CopyJob, meter: Meter) -> tuple[list[int], Sample]:
    """Copy one record per transaction. Returns each worker's count, including an untimed first transaction."""
    interval = 0.0 if job.action == "single" else COMMIT_SECONDS
    counts, durations = [0] * job.workers, []

    async def open_worker(number: int, name: str) -> Callable[[], Awaitable[None]]:
        client = await stack.enter_async_context(connect(job.address))
        producer = await stack.enter_async_context(client.producer(transactional_id=name))
        consumer = client.consumer(job.topic, group_id=name, auto_offset_reset="earliest", enable_auto_commit=False)
        await stack.enter_async_context(consumer)

        async def copy_record() -> None:
            record = await consumer.getone()
            with contextlib.suppress(TransactionAborted):  # the consumer returns the record again
                async with producer.transaction() as transaction:
                    transaction.add_offsets(consumer)
                    await producer.send(job.output, record.value, key=record.key, headers=record.headers)
                counts[number] += 1

        await copy_record()
        return copy_record

    async def work(number: int, copy_record: Callable[[], Awaitable[None]]) -> None:
        due = begin + interval * number / job.workers
        while due < begin + job.seconds and counts[number] < job.records:
            if interval:
                await asyncio.sleep(due - time.perf_counter())
            started = time.perf_counter()
            await copy_record()
            durations.append(time.perf_counter() - started)
            due = max(due + interval, time.perf_counter())

    async with contextlib.AsyncExitStack() as stack:
        workers = await asyncio.gather(*(open_worker(number, name) for number, name in enumerate(job.groups)))
        print("started", flush=True)
        untimed, begin = sum(counts), time.perf_counter()
        meter.start()
        await asyncio.gather(*(work(number, worker) for number, worker in enumerate(workers)))
        meter.stop(sum(counts) - untimed)
    return counts, latency_ms(durations) | {"longest": max(durations) * 1000}


async def _loop(client: Client, job: CopyJob, meter: Meter) -> int:
    """Copy the whole input in the same steps as confluent-kafka's loop."""
    output, [name] = job.output, job.groups
    consumer = client.consumer(job.topic, group_id=name, auto_offset_reset="earliest", enable_auto_commit=False)

    async def copy_and_commit(limit: int) -> int:
        count, begin = 0, time.perf_counter()
        while count < limit and (not count or time.perf_counter() < begin + COMMIT_SECONDS):
            polled = await consumer.getmany(
                timeout_ms=int(COMMIT_SECONDS * 1000), max_records=min(limit - count, CHUNK)
            )
            for records in polled.values():
                for record in records:
                    await producer.send(output, record.value, key=record.key, headers=record.headers)
                count += len(records)
        await producer.flush()
        await consumer.commit()
        return count

    async with client.producer() as producer, consumer:
        count = await copy_and_commit(1)
        meter.start()
        while count < job.records:
            count += await copy_and_commit(job.records - count)
        meter.stop(count - 1)
    return count


async def _pipeline(client: Client, job: CopyJob, meter: Meter) -> int:
    """Copy the whole input with `run`, timed from the first record to the last commit."""
    count, output, [name] = 0, job.output, job.groups
    exactly_once = job.client == "exactly-once"
    producer = client.producer(transactional_id=name if exactly_once else None)
    consumer = client.consumer(job.topic, group_id=name, auto_offset_reset="earliest")
    send = producer.send

    async def handler(record: ConsumerRecord) -> None:
        nonlocal count
        count += 1
        if count == 1:
            meter.start()
        elif count == job.records:
            tasks.create_task(consumer.aclose())
        await send(output, record.value, key=record.key, headers=record.headers)

    async def tracked(record: ConsumerRecord, producer: Producer) -> None:
        nonlocal count
        count += 1
        if count == 1:
            meter.start()
        elif count == job.records:
            tasks.create_task(consumer.aclose())
        await producer.send(output, record.value, key=record.key, headers=record.headers)

    async with producer, consumer, asyncio.TaskGroup() as tasks:
        if job.client == "tracked":
            await consumer.run(tracked, producer=producer)
        else:
            await consumer.run(handler, exactly_once=producer if exactly_once else None)
        await producer.flush()
        meter.stop(count)
    return count


async def _batches(client: Client, job: CopyJob, meter: Meter) -> int:
    """Like `_pipeline`, with a batch handler. It gets as many records at a time as confluent-kafka's loop."""
    count, output, [name] = 0, job.output, job.groups
    exactly_once = job.action == "pipeline"
    producer = client.producer(transactional_id=name if exactly_once else None)
    consumer = client.consumer(job.topic, group_id=name, auto_offset_reset="earliest")

    async def handler(records: list[ConsumerRecord], producer: Producer) -> None:
        nonlocal count
        if not count:
            meter.start()
        count += len(records)
        if count == job.records:
            tasks.create_task(consumer.aclose())
        for record in records:
            await producer.send(output, record.value, key=record.key, headers=record.headers)

    async with producer, consumer, asyncio.TaskGroup() as tasks:
        transactional = producer if exactly_once else None
        await consumer.run(handler, batch_size=CHUNK, producer=producer, exactly_once=transactional)
        meter.stop(count)
    return count
