"""Every client reads a topic in which markers and aborted transactions fill whole fetches."""

from __future__ import annotations

import json
import subprocess
import sys
import zlib

from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewTopic

from tests.kafka_compat.results import report

READERS, ADDRESS, PREFIX = json.loads(sys.argv[1]), *sys.argv[2:]
TOPIC, SETTINGS = PREFIX + "t", {"bootstrap.servers": ADDRESS}
READ_SECONDS = 60


def write(producer: Producer, key: str, count: int = 1) -> None:
    producer.begin_transaction()
    for _ in range(count):
        producer.produce(TOPIC, bytes(1000), key)
    producer.flush()


def fill() -> None:
    admin = AdminClient(SETTINGS)
    admin.create_topics([NewTopic(TOPIC, 1)])[TOPIC].result()
    first, second = (Producer(SETTINGS | {"transactional.id": PREFIX + n, "batch.num.messages": 50}) for n in "ab")
    for producer in (first, second):
        producer.init_transactions()
        producer.list_topics(TOPIC)
    for count in (1, 3000, 1):
        write(first, "aborted", count)
        first.abort_transaction()
    for _ in range(3):
        write(first, "committed", 2)
        write(second, "aborted", 1200)
        first.commit_transaction()
        second.abort_transaction()
    write(first, "end")
    first.commit_transaction()


def main() -> None:
    fill()
    for client, command in READERS.items():
        for level in ("read_committed", "read_uncommitted"):
            try:
                output = subprocess.check_output([*command, ADDRESS, TOPIC, level], text=True, timeout=READ_SECONDS)
            except subprocess.TimeoutExpired:
                report(f"{client} {level}", "does not reach the end")
                continue
            # Markers are written asynchronously, so the offsets of concurrent transactions vary.
            keys = [line.split()[1] for line in output.splitlines() if " marker " not in line]
            order = zlib.crc32(" ".join(keys).encode())
            report(f"{client} {level}", f"{len(keys)} records, {keys.count('aborted')} aborted, order {order}")


main()
