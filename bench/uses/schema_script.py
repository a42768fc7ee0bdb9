"""What a user would write instead of `flyq consume` and `flyq produce`. Each action imports only what it needs.

Usage: schema_script.py ACTION SERVERS KAFKA_SERVERS TOPIC
"""

from __future__ import annotations

import io
import json
import sys
from collections.abc import Callable
from typing import Any
from urllib.request import urlopen

_PREFIX_SIZE = 5


def latest_version(servers: str, topic: str) -> Any:
    with urlopen(f"http://{servers}/registry/subjects/{topic}-value/versions/latest") as response:
        return json.load(response)


def reader(version: Any) -> Callable[[bytes], Any]:
    if version.get("schemaType") == "JSON":
        return json.loads
    import fastavro

    schema = fastavro.parse_schema(json.loads(version["schema"]))
    return lambda payload: fastavro.schemaless_reader(io.BytesIO(payload), schema)


def writer(version: Any) -> Callable[[bytes], bytes]:
    if version.get("schemaType") == "JSON":
        import jsonschema_rs

        validator = jsonschema_rs.validator_for(json.loads(version["schema"]))

        def write_json(line: bytes) -> bytes:
            validator.validate(json.loads(line))
            return line.rstrip()

        return write_json
    import fastavro

    schema = fastavro.parse_schema(json.loads(version["schema"]))

    def write_avro(line: bytes) -> bytes:
        stream = io.BytesIO()
        fastavro.schemaless_writer(stream, schema, json.loads(line))
        return stream.getvalue()

    return write_avro


def consume(servers: str, kafka_servers: str, topic: str) -> None:
    import flyq.sync

    read = reader(latest_version(servers, topic))
    with flyq.sync.connect(servers) as client:
        for batch in client.read(topic):
            values = (read((record.value or b"")[_PREFIX_SIZE:]) for record in batch.records)
            sys.stdout.write("".join(json.dumps(value) + "\n" for value in values))


def produce(servers: str, kafka_servers: str, topic: str) -> None:
    import flyq.sync

    version = latest_version(servers, topic)
    prefix, write = version["id"].to_bytes(_PREFIX_SIZE), writer(version)
    with flyq.sync.connect(servers) as client, client.producer() as producer:
        for line in sys.stdin.buffer:
            producer.send(topic, prefix + write(line))


def first(servers: str, kafka_servers: str, topic: str) -> None:
    from confluent_kafka import Consumer, TopicPartition

    read = reader(latest_version(servers, topic))
    consumer = Consumer({"bootstrap.servers": kafka_servers, "group.id": "script", "enable.auto.commit": False})
    consumer.assign([TopicPartition(topic, 0, 0)])
    message: Any = consumer.poll(30)
    print(json.dumps(read(message.value()[_PREFIX_SIZE:])))
    consumer.close()


if __name__ == "__main__":
    {"consume": consume, "produce": produce, "first": first}[sys.argv[1]](*sys.argv[2:])
