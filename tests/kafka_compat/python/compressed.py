"""The frames that a broker writes with each codec, when it compresses or compacts batches, and who can read them."""

from __future__ import annotations

import json
import socket
import struct
import subprocess
import sys
import time
import zlib

from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewTopic

from flyq.records.header import CONTROL, HEADER_SIZE, iter_headers
from tests.kafka_compat.results import report
from tests.kafka_compat.scenarios import GZIP_ONLY

READERS, ADDRESS, PREFIX = json.loads(sys.argv[1]), *sys.argv[2:]
SETTINGS = {"bootstrap.servers": ADDRESS}
CONFIGS = {"cleanup.policy": "compact", "segment.ms": "1000", "min.cleanable.dirty.ratio": "0.01"}
SIGNATURE_BYTES = {"gzip": 3, "snappy": 16, "lz4": 7, "zstd": 4}
"""The start of a body that states how it is framed, and depends on neither the records nor the compression level."""
READ_SECONDS = 60


def write(producer: Producer, *keys: str) -> None:
    """Write one batch to each topic."""
    for codec in SIGNATURE_BYTES:
        for key in keys:
            producer.produce(PREFIX + codec, bytes(30_000), key)
    producer.flush()


def fill() -> None:
    """Compaction removes some batches whole, in a row, and the first or the last record of others."""
    admin = AdminClient(SETTINGS)
    topics = [NewTopic(PREFIX + codec, 1, config=CONFIGS | {"compression.type": codec}) for codec in SIGNATURE_BYTES]
    for created in admin.create_topics(topics).values():
        created.result()
    producer = Producer(SETTINGS | {"enable.idempotence": True, "linger.ms": 1000})
    for topic in topics:
        producer.list_topics(topic.topic)
    for keys in (["hot"], ["hot", "a", "b", "c"], ["d", "hot"], ["hot"], ["hot"], ["hot"], ["hot"]):
        write(producer, *keys)
    time.sleep(1.5)  # Kafka closes a segment only when it gets a later record
    write(producer, "end")


def batches(topic: str, offset: int) -> list[tuple[int, int, int, bytes]]:
    """Fetch version 4. Return the next offset, number of records, attributes and body of each batch."""
    name = struct.pack(">h", len(topic)) + topic.encode()
    request = struct.pack(">hhihiiiibi", 1, 4, 1, -1, -1, 0, 1, 2**20, 0, 1) + name
    request += struct.pack(">iiqi", 1, 0, offset, 2**20)
    host, port = ADDRESS.split(":")
    with socket.create_connection((host, int(port)), READ_SECONDS) as connection, connection.makefile("rb") as stream:
        connection.sendall(struct.pack(">i", len(request)) + request)
        data = stream.read(int.from_bytes(stream.read(4)))[46 + len(name) :]
    return [
        (header.next_offset, header.record_count, header.attributes, data[at + HEADER_SIZE : at + header.size])
        for at, header in iter_headers(data)
    ]


def describe(codec: str) -> tuple[int, str]:
    """Return the number of records in a topic, and what its batches have in common."""
    found = batches(PREFIX + codec, 0)
    while more := batches(PREFIX + codec, found[-1][0]):
        found += more
    counts = [count for _, count, _, _ in found]
    frames = sorted({(attributes, body[: SIGNATURE_BYTES[codec]].hex()) for _, _, attributes, body in found})
    control = sum(bool(attributes & CONTROL) for attributes, _ in frames)
    return sum(counts), f"{counts.count(0)} empty, {control} control, attributes and frames {frames}"


def main() -> None:
    fill()
    for codec in SIGNATURE_BYTES:
        while (description := describe(codec))[0] > len({"hot", "a", "b", "c", "d", "end"}):
            time.sleep(1)  # neither broker tells a Kafka client when it has compacted
        report(f"{codec} batches", description[1])
        for client, command in READERS.items():
            if client not in GZIP_ONLY or codec == "gzip":
                arguments = [*command, ADDRESS, PREFIX + codec, "read_committed"]
                output = subprocess.check_output(arguments, timeout=READ_SECONDS)
                report(f"{codec} {client}", f"{len(output.splitlines())} records, checksum {zlib.crc32(output)}")


main()
