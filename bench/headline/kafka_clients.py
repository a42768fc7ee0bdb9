"""The timed loops of confluent-kafka and aiokafka."""

from __future__ import annotations

import functools
from collections.abc import Mapping

from bench.headline.meter import Job, Meter, verify

_AIOKAFKA_BATCH_BYTES = 1_000_000
"""Over all partitions. aiokafka's default of 16 KiB per batch is tuned for latency, not throughput."""


def confluent_produce(job: Job, meter: Meter, settings: Mapping[str, int] | None = None) -> None:
    from confluent_kafka import Producer

    errors: list[object] = []
    topic = job.topic
    producer = Producer(
        {
            "bootstrap.servers": job.address,
            "enable.idempotence": True,
            "compression.type": job.compression,
            "delivery.report.only.error": True,
            "on_delivery": lambda error, message: errors.append(error),
            **(settings or {}),
        }
    )
    for partition in range(job.partitions):
        producer.produce(topic, b"v", b"k", headers=[("h", b"v")], partition=partition)
    producer.flush()
    for chunk in meter.chunks():
        for key, value, headers in chunk:
            while True:
                try:
                    producer.produce(topic, value, key, headers=headers)
                    break
                except BufferError:
                    producer.poll(0.001)
        producer.poll(0)
    producer.flush()
    meter.stop()
    if errors:
        raise RuntimeError(f"{len(errors)} records failed, the first with {errors[0]}")


def confluent_consume(job: Job, meter: Meter) -> None:
    from confluent_kafka import Consumer

    settings = {"bootstrap.servers": job.address, "auto.offset.reset": "earliest", "fetch.queue.backoff.ms": 10}
    for group in meter.groups():
        consumer = Consumer(settings | {"group.id": group})
        consumer.subscribe([job.topic])
        count, next_checkpoint = 0, 1
        while count < next_checkpoint or (next_checkpoint := meter.checkpoint(count)):
            messages = consumer.consume(next_checkpoint - count, 1.0)
            for message in messages:
                if not (message.key() and message.value() and message.headers()):
                    raise RuntimeError(f"incomplete record: {message.error()}")
            count += len(messages)
        verify(count, sum(max(tp.offset, 0) for tp in consumer.position(consumer.assignment())))
        consumer.close()


async def aiokafka_produce(job: Job, meter: Meter) -> None:
    from aiokafka import AIOKafkaProducer

    topic = job.topic
    async with AIOKafkaProducer(
        bootstrap_servers=job.address,
        enable_idempotence=True,
        compression_type=None if job.compression == "none" else job.compression,
        max_batch_size=_AIOKAFKA_BATCH_BYTES // job.partitions,
    ) as producer:
        for partition in range(job.partitions):
            await producer.send(topic, b"v", b"k", headers=[("h", b"v")], partition=partition)
        await producer.flush()
        for chunk in meter.chunks():
            for key, value, headers in chunk:
                await producer.send(topic, value, key, headers=headers)
        await producer.flush()
        meter.stop()


async def aiokafka_consume(job: Job, meter: Meter) -> None:
    from aiokafka import AIOKafkaConsumer

    for group in meter.groups():
        async with AIOKafkaConsumer(
            job.topic, bootstrap_servers=job.address, group_id=group, auto_offset_reset="earliest"
        ) as consumer:
            count, next_checkpoint = 0, 1
            while count < next_checkpoint or (next_checkpoint := meter.checkpoint(count)):
                for records in (await consumer.getmany(timeout_ms=1000, max_records=next_checkpoint - count)).values():
                    for record in records:
                        if not (record.key and record.value and record.headers):
                            raise RuntimeError(f"incomplete record: {record}")
                    count += len(records)
            verify(count, sum([await consumer.position(tp) for tp in consumer.assignment()]))


LOOPS = {
    ("produce", "confluent"): confluent_produce,
    ("produce", "linger-confluent"): functools.partial(confluent_produce, settings={"linger.ms": 100}),
    ("produce", "aiokafka"): aiokafka_produce,
    ("consume", "confluent"): confluent_consume,
    ("consume", "aiokafka"): aiokafka_consume,
}
