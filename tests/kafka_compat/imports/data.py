"""Writes the data to import, and reads either side back. It uses librdkafka, which shares no code with the importer."""

import random
import time
import zlib
from contextlib import closing

from confluent_kafka import (
    OFFSET_BEGINNING,
    Consumer,
    ConsumerGroupTopicPartitions,
    KafkaError,
    Producer,
    TopicPartition,
)
from confluent_kafka.admin import AdminClient, ConfigResource, NewPartitions, NewTopic

from tests.kafka_compat.scenarios import TIMEOUT

BULK_RECORDS = 8_000
"""Of 16 KiB each, so that the importer cannot hold the data between two faults in its buffers."""
MONTH_AGO = int(time.time() - 30 * 86_400) * 1000
TOPICS = {
    "orders": (3, {}),
    "payments": (1, {}),
    "prices": (1, {"cleanup.policy": "compact", "segment.ms": "1000", "min.cleanable.dirty.ratio": "0"}),
    "trimmed": (3, {"unclean.leader.election.enable": "true"}),
    "stamped": (1, {"message.timestamp.type": "LogAppendTime"}),
    "large": (1, {"max.message.bytes": "16000000"}),
    "bulk": (1, {}),
}
GROUPS = {
    "billing": [TopicPartition("orders", 0, 17, "größe"), TopicPartition("orders", 2, 0)],
    "audit": [TopicPartition("payments", 0, 30), TopicPartition("trimmed", 0, 5)],
}
_SETTINGS = ("cleanup.policy", "retention.ms", "retention.bytes", "delete.retention.ms", "message.timestamp.type")


def results(futures):
    return [future.result(TIMEOUT) for future in futures.values()]


class Side:
    """Blocking clients of one cluster."""

    def __init__(self, address):
        self._options = {"bootstrap.servers": address, "log_level": 0, "reconnect.backoff.max.ms": 500}
        self.admin = AdminClient(self._options)

    def producer(self, options=()):
        defaults = {"enable.idempotence": True, "message.max.bytes": 16_000_000, "linger.ms": 100}
        producer = Producer(self._options | defaults | dict(options))
        producer.list_topics(timeout=TIMEOUT)
        return producer

    def transaction(self, name):
        producer = self.producer({"transactional.id": name, "transaction.timeout.ms": 900_000})
        producer.init_transactions(TIMEOUT)
        producer.begin_transaction()
        return producer

    def consumer(self, group):
        options = {"group.id": group, "enable.auto.commit": False, "enable.partition.eof": True, "check.crcs": True}
        return closing(Consumer(self._options | options | {"isolation.level": "read_committed"}))

    def partitions(self, topic):
        return self.admin.list_topics(topic, TIMEOUT).topics[topic].partitions

    def settings(self, topic):
        [entries] = results(self.admin.describe_configs([ConfigResource("topic", topic)]))
        return {key: entry.value for key, entry in entries.items()}

    def commit(self, group, offsets):
        with self.consumer(group) as consumer:
            assert not any(offset.error for offset in consumer.commit(offsets=offsets, asynchronous=False))

    def records(self, topics):
        found = {(topic, number): [] for topic in topics for number in self.partitions(topic)}
        unread = set(found)
        with self.consumer("comparison") as consumer:
            consumer.assign([TopicPartition(*key, OFFSET_BEGINNING) for key in found])
            while unread:
                record = consumer.poll(TIMEOUT)
                assert record is not None, f"cannot read {unread}"
                key = record.topic(), record.partition()
                if error := record.error():
                    assert error.code() == KafkaError._PARTITION_EOF, error
                    unread.discard(key)
                else:
                    value = record.value() and zlib.crc32(record.value())
                    found[key].append((record.offset(), record.key(), value, record.timestamp(), record.headers()))
        return found

    def contents(self):
        """Return lists of everything that must be equal on both sides, by description."""
        found = {}
        with self.consumer("comparison") as consumer:
            for (topic, number), records in self.records(TOPICS).items():
                name, query = f"{topic}-{number}", TopicPartition(topic, number, MONTH_AGO + 50)
                found[f"bounds of {name}"] = list(consumer.get_watermark_offsets(query, TIMEOUT))
                if topic == "prices":  # either side may compact further
                    found[f"records of {name}"] = sorted({record[1]: record for record in records}.values())
                    continue
                found[f"records of {name}"] = records
                if topic != "payments":  # Kafka's search also finds aborted records
                    found[f"search in {name}"] = [consumer.offsets_for_times([query], TIMEOUT)[0].offset]
        for topic in TOPICS:
            found[f"settings of {topic}"] = sorted(
                item for item in self.settings(topic).items() if item[0] in _SETTINGS
            )
        for group in GROUPS:
            [result] = results(self.admin.list_consumer_group_offsets([ConsumerGroupTopicPartitions(group)]))
            offsets = result.topic_partitions
            found[f"offsets of {group}"] = sorted((p.topic, p.partition, p.offset, p.metadata or "") for p in offsets)
        return found


def write(producer, topic, values, partition=0, timestamp=MONTH_AGO):
    """Write records whose keys count from 0, and return the last one's offset."""
    reports = []
    for number, value in enumerate(values):
        fields = {"timestamp": timestamp + number, "headers": [("trace", b"%d" % number), ("null", None)]}
        producer.produce(topic, value, str(number), partition, lambda *report: reports.append(report), **fields)
    assert producer.flush(TIMEOUT) == 0
    assert not (errors := [error for error, _ in reports if error]), errors[0]
    return reports[-1][1].offset()


def fill(kafka, replicas):
    topics = [NewTopic(name, count, replicas, config=config) for name, (count, config) in TOPICS.items()]
    results(kafka.admin.create_topics(topics, operation_timeout=60))
    producer, rng = kafka.producer(), random.Random(1)
    for step in range(5):  # the timestamps make each step roll a segment
        values = [None if step == 3 else b"%d" % step] * (100 - 20 * step)
        write(producer, "prices", values, timestamp=MONTH_AGO + 10_000 * step)
    for number, codec in enumerate(("none", "gzip", "snappy", "lz4", "zstd")):
        compressing = kafka.producer({"compression.type": codec})
        write(compressing, "orders", [b"", None, *[codec * 20] * 100], number % 3)
        write(compressing, "stamped", [codec * 20] * 10)
    for partition in 0, 1:
        write(producer, "trimmed", ["old"] * 100, partition)
    results(kafka.admin.delete_records([TopicPartition("trimmed", 0, 37), TopicPartition("trimmed", 1, 100)]))
    write(producer, "large", ["before", rng.randbytes(12_000_000), "after"])
    write(producer, "bulk", (rng.randbytes(16_384) for _ in range(BULK_RECORDS)))
    aborting, committing = kafka.transaction("first"), kafka.transaction("second")
    for _ in range(3):
        for writer, value in (
            (aborting, "aborted"),
            (committing, "committed"),
            (producer, "plain"),
            (aborting, "aborted"),
        ):
            write(writer, "payments", [value] * 25)
        committing.commit_transaction(TIMEOUT)
        aborting.abort_transaction(TIMEOUT)
        aborting, committing = committing, aborting
        for writer in aborting, committing:
            writer.begin_transaction()
    for group, offsets in GROUPS.items():
        kafka.commit(group, offsets)


def keep_using(kafka):
    """Make the changes that a cluster in use has between two runs."""
    results(kafka.admin.create_partitions([NewPartitions("orders", 4)], operation_timeout=60))
    producer = kafka.producer()
    for topic, partition in ("bulk", 0), ("prices", 0), ("trimmed", 1), ("orders", 0), ("orders", 3):
        write(producer, topic, ["later"] * 60, partition)
    assert kafka.partitions("trimmed")[1].leader > 0
    results(kafka.admin.delete_records([TopicPartition("trimmed", 1, 110)]))  # beyond the copy's end
    # Kafka saves log starts once a minute, so a single broker may have forgotten this one when it was killed.
    results(kafka.admin.delete_records([TopicPartition("trimmed", 0, 37)]))
    kafka.commit("billing", [TopicPartition("orders", 3, 7)])
