"""Writes and checks records with schemas of each format: `schema_application write|check ADDRESS [AVRO_SCHEMA]`."""

import sys
from dataclasses import dataclass, field
from datetime import UTC, datetime

from google.protobuf.duration_pb2 import Duration

import flyq


@dataclass
class Item:
    name: str
    price: float


@dataclass
class Order:
    id: int
    created: datetime
    note: str | None = None
    items: list[Item] = field(default_factory=list)


NOON = datetime(2024, 5, 1, 12, tzinfo=UTC)
ORDERS = [Order(1, NOON), Order(2**40, NOON, "gift", [Item("thé", 2.5)])]
TOPICS = {
    "avro": (flyq.codecs.schema(Order), ORDERS),
    "json": (flyq.codecs.schema(Order, format="json"), ORDERS),
    "protobuf": (flyq.codecs.schema(Duration), [Duration(seconds=7), Duration(nanos=1)]),
}


def main(action: str, address: str, avro_schema: str | None = None) -> None:
    if avro_schema is not None:
        TOPICS["avro"] = flyq.codecs.schema(Order, definition=avro_schema, format="avro"), ORDERS
    with flyq.sync.connect(address) as client:
        for topic, (codec, values) in TOPICS.items():
            if action == "write":
                with client.producer(value_serializer=codec) as producer:
                    for value in values:
                        producer.send_and_wait(topic, value)
            read = [record.value for batch in client.read(topic, value_deserializer=codec) for record in batch.records]
            assert read and read == values * (len(read) // len(values)), read
        print(len(read))


if __name__ == "__main__":
    main(*sys.argv[1:])
