"""The manual's recipe for Polars, against the least that `read_avro` needs."""

from __future__ import annotations

import io
import random
import re
from pathlib import Path
from typing import Any

import fastavro
import polars

import flyq
from bench.schema_records import SCHEMA
from bench.uses.row import Programs, Setup

_GUIDE = Path(__file__).parents[2] / "docs/guides/avro-into-polars.md"
_TOPIC = "avro-orders"
_SYNC_MARKER = bytes(16)


def avro_into_polars(setup: Setup) -> Programs:
    client, count, rng = setup.client, setup.count(200_000), random.Random(0)
    client.admin.create_topics({_TOPIC: {"num_partitions": 3}})
    with client.producer(value_serializer=flyq.codecs.schema(format="avro", definition=SCHEMA)) as producer:
        for number in range(count):
            producer.send(_TOPIC, _order(number, rng))
    recipe: dict[str, Any] = {}
    exec(re.findall(r"```python\n(.*?)```", _GUIDE.read_text(), re.DOTALL)[0], recipe)

    def by_recipe() -> object:
        return recipe["read_frame"](client.read(_TOPIC), f"http://{setup.address}/registry")

    def by_hand() -> polars.DataFrame:
        payloads = [record.value[5:] for batch in client.read(_TOPIC) for record in batch.records if record.value]
        file = io.BytesIO()
        fastavro.writer(file, SCHEMA, [], sync_marker=_SYNC_MARKER)
        fastavro.schemaless_writer(file, "long", len(payloads))
        fastavro.schemaless_writer(file, "bytes", b"".join(payloads))
        file.write(_SYNC_MARKER)
        file.seek(0)
        return polars.read_avro(file)

    return Programs(by_recipe, by_hand, lambda frame: sorted(frame["id"]) == list(range(count)))


def _order(number: int, rng: random.Random) -> dict[str, Any]:
    return {
        "id": number,
        "customer": f"user-{rng.randrange(10_000)}@example.com",
        "total": rng.randrange(10_000) / 100,
        "coupon": rng.choice([None, "SPRING"]),
        "items": [{"sku": f"sku-{rng.randrange(500)}", "quantity": rng.randint(1, 5), "price": 1.5} for _ in range(2)],
    }
