"""Every client reads a compacted topic whose gaps are larger than a fetch.

A reader takes the broker's address, the topic and the isolation level. It prints `offset key size` for each record,
with the size -1 for a tombstone, and exits after the key `end`. The results do not depend on compaction's progress.
"""

from __future__ import annotations

import json
import subprocess
import sys
import time

from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewTopic

from tests.kafka_compat.results import report

READERS, ADDRESS, PREFIX = json.loads(sys.argv[1]), *sys.argv[2:]
TOPIC, SETTINGS = PREFIX + "t", {"bootstrap.servers": ADDRESS}
CONFIGS = {"cleanup.policy": "compact", "segment.bytes": "1048576", "min.cleanable.dirty.ratio": "0.01"}
READ_SECONDS = 60
PER_PRODUCER = 1500
Entry = tuple[int, str, int]


def entries() -> list[tuple[str, int]]:
    """Keys and value sizes: small gaps, a long gap, tombstones, and enough further records to close their segments."""
    keys = [f"hot{n % 5}" if n % 25 >= 15 else f"first{n}" for n in range(2500)]
    keys += [f"hot{n % 5}" for n in range(2500)]
    keys += [f"second{n}" for n in range(100)]
    for n in range(PER_PRODUCER - 1, len(keys), PER_PRODUCER):
        keys[n] = f"final{n}"  # Kafka keeps a producer's last batch even if empty, and KafkaJS can stop there
    deleted = [(f"first{n}", -1) for n in range(10)]
    last = [(f"last{n}", 1000) for n in range(2400)]
    return [(key, 1000 + n % 7) for n, key in enumerate(keys)] + deleted + last + [("end", 1)]


def fill() -> None:
    """Use idempotent producers, whose last five batches FlyQ keeps even if they are empty."""
    admin = AdminClient(SETTINGS)
    admin.create_topics([NewTopic(TOPIC, 1, config=CONFIGS)])[TOPIC].result()
    written, errors = entries(), []
    for start in range(0, len(written), PER_PRODUCER):
        codec = "gzip" if start == PER_PRODUCER else "none"
        producer = Producer(SETTINGS | {"enable.idempotence": True, "batch.num.messages": 5, "compression.type": codec})
        for key, size in written[start : start + PER_PRODUCER]:
            value = None if size < 0 else bytes(size)
            producer.produce(TOPIC, value, key, headers={"h": "1"}, on_delivery=lambda error, _: errors.append(error))
        producer.flush()
    report("acknowledged", errors.count(None))


def read(client: str) -> list[Entry]:
    command = [*READERS[client], ADDRESS, TOPIC, "read_committed"]
    output = subprocess.check_output(command, text=True, timeout=READ_SECONDS)
    return [(int(offset), key, int(size)) for offset, key, size in map(str.split, output.splitlines())]


def check(found: list[Entry]) -> str:
    written = [(offset, *entry) for offset, entry in enumerate(entries())]
    latest = {entry[1]: entry for entry in written}
    missing = {entry for entry in latest.values() if entry[2] >= 0} - set(found)
    live = {key for key, size in {key: size for _, key, size in found}.items() if size >= 0}
    ordered = found == sorted(set(found))
    return f"{len(live)} keys, {len(missing)} missing, {len(set(found) - set(written))} altered, ordered {ordered}"


def main() -> None:
    fill()
    while sum(key.startswith("hot") for _, key, _ in read("confluent-kafka")) > 5:
        time.sleep(2)  # neither broker tells a Kafka client when it has compacted
    for client in READERS:
        try:
            report(client, check(read(client)))
        except subprocess.TimeoutExpired:
            report(client, "does not reach the end")


main()
