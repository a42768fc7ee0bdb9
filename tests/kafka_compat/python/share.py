"""confluent-kafka's share consumer."""

from __future__ import annotations

import sys
import zlib
from typing import Any

from confluent_kafka import AcknowledgeType, Producer, ShareConsumer
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, NewTopic

from tests.kafka_compat.results import report

ADDRESS, PREFIX = sys.argv[1:]
TOPIC, SETTINGS = PREFIX + "t", {"bootstrap.servers": ADDRESS}
CODECS = ("none", "gzip", "snappy", "lz4", "zstd")
GROUPS = {"implicit": "read_uncommitted", "explicit": "read_committed"}


def prepare() -> None:
    """Write a batch of three records in each codec to partition 0, and two transactions to partition 1."""
    admin = AdminClient(SETTINGS)
    for group, level in GROUPS.items():
        configs = {"share.auto.offset.reset": "earliest", "share.isolation.level": level}
        entries = [ConfigEntry(*item, incremental_operation=AlterConfigOpType.SET) for item in configs.items()]
        resource = ConfigResource("group", PREFIX + group, incremental_configs=entries)
        admin.incremental_alter_configs([resource])[resource].result()
    admin.create_topics([NewTopic(TOPIC, 2, 1)])[TOPIC].result()
    for codec in CODECS:
        producer = Producer(SETTINGS | {"compression.type": codec})
        producer.list_topics(TOPIC)
        for number in range(3):
            producer.produce(TOPIC, codec * 100, f"{codec}{number}", 0, headers=[("h", None), ("h", b"1")])
        producer.flush()
    producer = Producer(SETTINGS | {"transactional.id": TOPIC})
    producer.init_transactions()
    producer.list_topics(TOPIC)
    for key, end in (("aborted", producer.abort_transaction), ("committed", producer.commit_transaction)):
        producer.begin_transaction()
        producer.produce(TOPIC, "v", key, 1)
        producer.flush()
        end()


def consume(mode: str, deliveries: int) -> None:
    settings = {"group.id": PREFIX + mode, "share.acknowledgement.mode": mode, "max.poll.records": 2}
    outcomes = {b"gzip1": AcknowledgeType.RELEASE, b"lz41": AcknowledgeType.REJECT}
    found: list[Any] = []
    errors = set()
    with ShareConsumer(SETTINGS | settings | {"fetch.wait.max.ms": 50}) as consumer:
        consumer.subscribe([TOPIC])
        while len(found) < deliveries:
            for record in consumer.poll(0.1):
                found.append(record)
                if mode == "explicit":
                    consumer.acknowledge(record, outcomes.get(record.key(), AcknowledgeType.ACCEPT))
            if mode == "explicit":
                errors |= set(consumer.commit_sync().values())
        report(f"{mode} then", len(consumer.poll(0.3)))
    report(mode, sorted((r.key().decode(), r.offset(), r.delivery_count()) for r in found))
    report(f"{mode} content", sorted({(zlib.crc32(r.value()), str(r.headers())) for r in found}))
    report(f"{mode} errors", errors - {None})


if __name__ == "__main__":
    prepare()
    consume("implicit", 17)
    consume("explicit", 20)
