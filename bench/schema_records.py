"""CPU time of `codecs.schema` for Avro, against confluent-kafka's serializers: `python -m bench.schema_records`."""

from __future__ import annotations

import argparse
import io
import json
import time
import timeit
from collections.abc import Callable
from statistics import median
from typing import Any

import fastavro
from confluent_kafka.schema_registry import SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroDeserializer, AvroSerializer
from confluent_kafka.serialization import MessageField, SerializationContext

import flyq
from bench.headline.command import positive
from bench.table import format_number, text_table
from flyq.client.serialization import RecordDeserializer, RecordSerializer
from flyq.testing import FlyqBroker

HEADER = ("work", "confluent-kafka, µs", "FlyQ, µs", "fastavro, µs", "FlyQ's speed", "fastavro's speed")
_CALLS_PER_SLICE = 100
_TOPIC = "orders"


def _record_type(name: str, **fields: Any) -> dict[str, Any]:
    return {"type": "record", "name": name, "fields": [{"name": key, "type": kind} for key, kind in fields.items()]}


_ITEMS = {"type": "array", "items": _record_type("Item", sku="string", quantity="int", price="double")}
SCHEMA = _record_type("Order", id="long", customer="string", total="double", coupon=["null", "string"], items=_ITEMS)


def measure(item_count: int, slices: int) -> dict[str, list[float]]:
    """Return the medians of the columns of `HEADER`. A speed is relative to confluent-kafka."""
    items = [{"sku": f"sku-{number}", "quantity": number, "price": 1.5} for number in range(item_count)]
    order = {"id": 1, "customer": "ann@example.com", "total": 9.5, "coupon": None, "items": items}
    codec, parsed = flyq.codecs.schema(format="avro", definition=SCHEMA), fastavro.parse_schema(SCHEMA)
    context = SerializationContext(_TOPIC, MessageField.VALUE)
    with (
        FlyqBroker() as broker,
        flyq.sync.connect(broker.bootstrap_servers) as client,
        SchemaRegistryClient({"url": broker.registry_url}) as registry,
    ):
        write, read = AvroSerializer(registry, json.dumps(SCHEMA)), AvroDeserializer(registry)
        serializer = RecordSerializer(None, codec, client._access, client._wait_for_schema)
        deserializer = RecordDeserializer(None, codec, client._access)
        data = write(order, context)
        record, payload = flyq.ConsumerRecord(_TOPIC, 0, 0, 0, None, data), data[5:]
        decoded = client._connection.run("decoding", deserializer.deserialize_waiting, record, 30)
        if serializer.value(_TOPIC, order) != data or not decoded.value == read(data, context) == order:
            raise SystemExit("the codec and confluent-kafka disagree")
    return {
        "decode": _compare(
            slices,
            lambda: read(data, context),
            lambda: deserializer.deserialize(record),
            lambda: fastavro.schemaless_reader(io.BytesIO(payload), parsed),
        ),
        "encode": _compare(
            slices,
            lambda: write(order, context),
            lambda: serializer.value(_TOPIC, order),
            lambda: fastavro.schemaless_writer(io.BytesIO(), parsed, order),
        ),
    }


def _compare(slices: int, *calls: Callable[[], Any]) -> list[float]:
    timers = [timeit.Timer(call, timer=time.thread_time) for call in calls]
    turns = [[timer.timeit(_CALLS_PER_SLICE) / _CALLS_PER_SLICE * 1e6 for timer in timers] for _ in range(slices)]
    rows = [(*turn, turn[0] / turn[1], turn[0] / turn[2]) for turn in turns]
    return [median(column) for column in zip(*rows, strict=True)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--items", type=positive(int), default=2, help="nested items per record  [2]")
    parser.add_argument("--slices", type=positive(int), default=200, help="turns of each library  [200]")
    options = parser.parse_args()
    rows = [(work, *map(format_number, figures)) for work, figures in measure(options.items, options.slices).items()]
    print(text_table(HEADER, rows, right_aligned={1, 2, 3, 4, 5}))


if __name__ == "__main__":
    main()
