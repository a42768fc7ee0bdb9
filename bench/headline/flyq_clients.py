"""The timed loops of FlyQ's clients, with default settings."""

from __future__ import annotations

import asyncio
import functools

import flyq.sync
from bench.headline.meter import Job, Meter, verify
from flyq import ConsumerRecord, Producer, connect


async def _warm_up_partitions(producer: Producer, job: Job) -> None:
    """Write one untimed record to each partition, because the first append is slower."""
    for partition in range(job.partitions):
        await producer.send(job.topic, b"v", key=b"k", headers=[("h", b"v")], partition=partition)
    await producer.flush()


async def send(job: Job, meter: Meter) -> None:
    topic = job.topic
    async with connect(job.address) as client, client.producer(compression=job.compression) as producer:
        await _warm_up_partitions(producer, job)
        for chunk in meter.chunks():
            for key, value, headers in chunk:
                await producer.send(topic, value, key=key, headers=headers)
        await producer.flush()
        meter.stop()


async def send_many(job: Job, meter: Meter, in_flight: int) -> None:
    chunks = meter.chunks()

    async def send_chunks() -> None:
        for chunk in chunks:
            await producer.send_many(job.topic, chunk)

    async with connect(job.address) as client, client.producer(compression=job.compression) as producer:
        await _warm_up_partitions(producer, job)
        await asyncio.gather(*(send_chunks() for _ in range(in_flight)))
        meter.stop()


def sync_send(job: Job, meter: Meter) -> None:
    topic = job.topic
    with flyq.sync.connect(job.address) as client, client.producer(compression=job.compression) as producer:
        for partition in range(job.partitions):
            producer.send(topic, b"v", key=b"k", headers=[("h", b"v")], partition=partition)
        producer.flush()
        for chunk in meter.chunks():
            for key, value, headers in chunk:
                producer.send(topic, value, key=key, headers=headers)
        producer.flush()
        meter.stop()


async def async_for(job: Job, meter: Meter) -> None:
    async with connect(job.address) as client:
        for group in meter.groups():
            async with client.consumer(job.topic, group_id=group, auto_offset_reset="earliest") as consumer:
                count, next_checkpoint = 0, 1
                async for record in consumer:
                    if not (record.key and record.value and record.headers):
                        raise RuntimeError(f"incomplete record: {record}")
                    count += 1
                    if count == next_checkpoint and not (next_checkpoint := meter.checkpoint(count)):
                        break
                verify(count, sum([await consumer.position(tp) for tp in consumer.assignment]))


def sync_for(job: Job, meter: Meter) -> None:
    with flyq.sync.connect(job.address) as client:
        for group in meter.groups():
            with client.consumer(job.topic, group_id=group, auto_offset_reset="earliest") as consumer:
                count, next_checkpoint = 0, 1
                for record in consumer:
                    if not (record.key and record.value and record.headers):
                        raise RuntimeError(f"incomplete record: {record}")
                    count += 1
                    if count == next_checkpoint and not (next_checkpoint := meter.checkpoint(count)):
                        break
                verify(count, sum(consumer.position(tp) for tp in consumer.assignment))


async def run(job: Job, meter: Meter) -> None:
    for group in meter.groups():
        await _run_pass(job, meter, group)


async def _run_pass(job: Job, meter: Meter, group: str) -> None:
    count, next_checkpoint = 0, 1

    async def handler(record: ConsumerRecord) -> None:
        nonlocal count, next_checkpoint
        count += 1
        if count == next_checkpoint and not (next_checkpoint := meter.checkpoint(count)):
            tasks.create_task(consumer.aclose())

    async with connect(job.address) as client:
        consumer = client.consumer(job.topic, group_id=group, auto_offset_reset="earliest")
        async with consumer, asyncio.TaskGroup() as tasks:
            await consumer.run(handler, ordering="key")
        committed = await client.admin.group_offsets(group)
    offsets = sum(commit.offset for commit in committed.values())
    # After an early stop, the committed offsets end at the first unhandled record, but later ones may be counted.
    if count >= job.records or not 0 < offsets <= count:
        verify(count, offsets)


LOOPS = {
    ("produce", "send"): send,
    ("produce", "send_many"): functools.partial(send_many, in_flight=50),
    ("produce", "serial-send_many"): functools.partial(send_many, in_flight=1),
    ("produce", "sync-send"): sync_send,
    ("consume", "async-for"): async_for,
    ("consume", "sync-for"): sync_for,
    ("consume", "run"): run,
}
