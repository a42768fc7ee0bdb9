"""The kafka-python scenario."""

from __future__ import annotations

import sys
import zlib

from kafka import KafkaAdminClient, KafkaConsumer, KafkaProducer, TopicPartition
from kafka.admin import NewTopic

from tests.kafka_compat.results import attempt, report

ADDRESS, PREFIX = sys.argv[1:]
TOPIC, GROUP, SETTINGS = PREFIX + "t", PREFIX + "g", {"bootstrap_servers": ADDRESS}
CODECS = (None, "gzip")


def main() -> None:
    admin, partition = KafkaAdminClient(**SETTINGS), TopicPartition(TOPIC, 0)
    for step in ("create", "create existing"):
        with attempt(step):
            admin.create_topics([NewTopic(TOPIC, 1, 1, topic_configs={"max.message.bytes": "2000"})])
    for codec in CODECS:
        with KafkaProducer(**SETTINGS, compression_type=codec) as producer:
            sent = producer.send(TOPIC, f"{codec}".encode() * 100, b"k", [("h", b"1")])
            report(f"produce {codec}", sent.get().offset)
    with KafkaConsumer(TOPIC, **SETTINGS, group_id=GROUP, auto_offset_reset="earliest") as consumer:
        records = [next(consumer) for _ in CODECS]
        report("consume", [(r.offset, r.key, zlib.crc32(r.value), r.headers) for r in records])
        consumer.commit()
        report("committed", consumer.committed(partition))
        report("end offsets", consumer.end_offsets([partition]))
    with KafkaProducer(**SETTINGS) as producer:
        for step, size in {"too large": 3000, "after too large": 1}.items():
            with attempt(step):
                producer.send(TOPIC, bytes(size)).get()
    with KafkaConsumer(**SETTINGS, auto_offset_reset="none") as consumer:
        consumer.assign([partition])
        consumer.seek(partition, 99)
        with attempt("out of range"):
            next(consumer)
    with attempt("transaction"), KafkaProducer(**SETTINGS, transactional_id=PREFIX + "x") as producer:
        producer.init_transactions()
    for step in ("delete", "delete again"):
        with attempt(step):
            admin.delete_topics([TOPIC])


main()
