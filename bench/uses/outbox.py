"""The relay's backlog on SQLite, against a loop that selects, produces and deletes, but can repeat rows."""

from __future__ import annotations

import json
import random
import time
from uuid import uuid4

import cbor2
import sqlalchemy as sa

from bench.uses.row import Programs, Setup
from flyq.outbox import publish_pending
from flyq.outbox.rows import new_columns
from flyq.outbox.sqlalchemy import SqlAlchemyStore, add_tables
from flyq.sync import Client

_TOPIC = "outbox-orders"
_PARTITIONS = 12
_ROWS_PER_SELECT = 1_000
_VISIBLE_SECONDS = 30.0
"""A transaction's records become readable shortly after its commit."""


def backlog(setup: Setup) -> Programs:
    client, rng, metadata = setup.client, random.Random(0), sa.MetaData()
    engine = sa.create_engine(f"sqlite:///{setup.directory}/outbox.db")
    add_tables(metadata)
    metadata.create_all(engine)
    table = metadata.tables["flyq_outbox"]
    rows = [_row(number, rng) for number in range(setup.count(40_000))]

    def fill() -> None:
        client.admin.create_topics({_TOPIC: {"num_partitions": _PARTITIONS}})
        with engine.begin() as connection:
            # The relay would delete a row with the id and the token of one that it has published.
            connection.execute(table.insert(), [row | {"token": uuid4()} for row in rows])

    def by_hand() -> None:
        query = sa.select(table.c["id", "topic", "key", "value", "headers"]).order_by("id").limit(_ROWS_PER_SELECT)
        with client.producer() as producer, engine.connect() as connection:
            while found := connection.execute(query).all():
                for _, topic, key, value, headers in found:
                    producer.send(topic, value, key=key, headers=cbor2.loads(headers))
                producer.flush()
                connection.execute(table.delete().where(table.c.id.in_([row[0] for row in found])))
                connection.commit()

    def is_published(_: object) -> bool:
        is_empty = SqlAlchemyStore(engine).last_id() is None
        engine.dispose()
        deadline = time.monotonic() + _VISIBLE_SECONDS
        while (count := _count_records(client)) < len(rows) and time.monotonic() < deadline:
            time.sleep(0.05)
        client.admin.delete_topics([_TOPIC])
        return is_empty and count == len(rows)

    return Programs(lambda: publish_pending(client, SqlAlchemyStore(engine)), by_hand, is_published, fill)


def _count_records(client: Client) -> int:
    return sum(len(batch.records) for batch in client.read(_TOPIC))


def _row(number: int, rng: random.Random) -> dict[str, object]:
    value = json.dumps({"id": number, "status": "paid", "note": rng.randbytes(80).hex()})
    headers = {"type": "order-paid", "request-id": rng.randbytes(16).hex()}
    return new_columns(_TOPIC, value, f"user-{rng.randrange(10_000)}", headers, None)
