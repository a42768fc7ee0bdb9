"""The confluent-kafka scenario."""

from __future__ import annotations

import sys
import zlib
from functools import partial
from typing import Any

from confluent_kafka import Consumer, ConsumerGroupTopicPartitions, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, ConfigResource, NewPartitions, NewTopic

from tests.kafka_compat import results
from tests.kafka_compat.results import report

ADDRESS, PREFIX = sys.argv[1:]
TOPIC, SETTINGS = PREFIX + "t", {"bootstrap.servers": ADDRESS}
CODECS = ("none", "gzip", "snappy", "lz4", "zstd")
attempt = partial(results.attempt, describe=lambda error: error.args[0].name())


def result(futures: dict[Any, Any]) -> Any:
    [future] = futures.values()
    return future.result()


def send(producer: Producer, step: str, value: str, key: str = "k", topic: str = TOPIC) -> None:
    def delivered(error: Any, record: Any) -> None:
        report(step, error.name() if error else (record.partition(), record.offset()))

    producer.produce(topic, value, key, headers=[("h", None), ("h", b"1")], on_delivery=delivered)
    producer.flush()


def consume(admin: AdminClient, name: str, settings: dict[str, str]) -> None:
    group = PREFIX + name
    with Consumer(SETTINGS | settings | {"group.id": group, "auto.offset.reset": "earliest"}) as consumer:
        consumer.subscribe([f"^{TOPIC}.*"])
        found = consumer.consume(len(CODECS))
        report(name, sorted((r.partition(), r.offset(), r.key(), zlib.crc32(r.value()), r.headers()) for r in found))
        described = result(admin.describe_consumer_groups([group]))
        report(f"{name} group", (described.state.name, described.partition_assignor, len(described.members)))
        with attempt(f"{name} reset active"):
            wanted = ConsumerGroupTopicPartitions(group, [TopicPartition(TOPIC, 0, 0)])
            result(admin.alter_consumer_group_offsets([wanted]))
    offsets = result(admin.list_consumer_group_offsets([ConsumerGroupTopicPartitions(group)])).topic_partitions
    report(f"{name} committed", sorted((p.partition, p.offset) for p in offsets))


def main() -> None:
    admin = AdminClient(SETTINGS)
    for step in ("create", "create existing"):
        with attempt(step):
            result(admin.create_topics([NewTopic(TOPIC, 2, config={"max.message.bytes": "2000"})]))
    for codec in CODECS:
        send(Producer(SETTINGS | {"compression.type": codec}), f"produce {codec}", codec * 100, codec)
    consume(admin, "eager", {})
    consume(admin, "cooperative", {"partition.assignment.strategy": "cooperative-sticky"})
    consume(admin, "848", {"group.protocol": "consumer"})
    producer = Producer(SETTINGS | {"enable.idempotence": True})
    send(producer, "too large", "x" * 3000)
    send(producer, "after too large", "v")
    send(producer, "invalid topic", "v", topic="a b")
    with Consumer(SETTINGS | {"group.id": PREFIX + "errors", "auto.offset.reset": "error"}) as consumer:
        consumer.assign([TopicPartition(TOPIC, 0, 99)])
        report("out of range", consumer.poll().error().name())
        consumer.subscribe([PREFIX + "unknown"])
        report("unknown topic", consumer.poll().error().name())
    report("config", result(admin.describe_configs([ConfigResource("topic", TOPIC)]))["max.message.bytes"])
    with attempt("fewer partitions"):
        result(admin.create_partitions([NewPartitions(TOPIC, 1)]))
    with attempt("transaction"):
        Producer(SETTINGS | {"transactional.id": PREFIX + "x"}).init_transactions(60)


main()
