"""The aiokafka scenario."""

from __future__ import annotations

import asyncio
import sys
import zlib

from aiokafka import AIOKafkaConsumer, AIOKafkaProducer, TopicPartition
from aiokafka.admin import AIOKafkaAdminClient, NewTopic

from tests.kafka_compat.results import attempt, report

ADDRESS, PREFIX = sys.argv[1:]
TOPIC, GROUP, SETTINGS = PREFIX + "t", PREFIX + "g", {"bootstrap_servers": ADDRESS}
CODECS = (None, "gzip", "snappy", "lz4", "zstd")


async def main() -> None:
    admin, partition = AIOKafkaAdminClient(**SETTINGS), TopicPartition(TOPIC, 0)
    await admin.start()
    for step in ("create", "create existing"):
        created = await admin.create_topics([NewTopic(TOPIC, 1, 1, topic_configs={"max.message.bytes": "2000"})])
        report(step, created.topic_errors[0][1])
    for codec in CODECS:
        async with AIOKafkaProducer(**SETTINGS, compression_type=codec, enable_idempotence=True) as producer:
            sent = await producer.send_and_wait(TOPIC, f"{codec}".encode() * 100, b"k", headers=[("h", b"1")])
            report(f"produce {codec}", sent.offset)
    async with AIOKafkaConsumer(TOPIC, **SETTINGS, group_id=GROUP, auto_offset_reset="earliest") as consumer:
        records = [await consumer.getone() for _ in CODECS]
        report("consume", [(r.offset, r.key, zlib.crc32(r.value), r.headers) for r in records])
        report("after the last timestamp", await consumer.offsets_for_times({partition: records[-1].timestamp + 1}))
        with attempt("too much metadata"):
            await consumer.commit({partition: (1, "x" * 5000)})
    report("committed", await admin.list_consumer_group_offsets(GROUP))
    await admin.close()
    async with AIOKafkaProducer(**SETTINGS, enable_idempotence=True) as producer:
        for step, size in {"before too large": 1, "too large": 3000, "after too large": 1}.items():
            with attempt(step):
                await producer.send_and_wait(TOPIC, bytes(size))
    async with AIOKafkaConsumer(**SETTINGS, auto_offset_reset="none") as consumer:
        consumer.assign([partition])
        consumer.seek(partition, 99)
        with attempt("out of range"):
            await consumer.getone()
    with attempt("transaction"):
        async with AIOKafkaProducer(**SETTINGS, transactional_id=PREFIX + "x") as producer, producer.transaction():
            await producer.send_and_wait(TOPIC, b"v")


asyncio.run(main())
