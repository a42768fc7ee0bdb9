"""Stores orders in SQLite, one transaction for each batch, and sends a receipt for each order.

The examples' README has the `flyq worker` command that runs it.
"""

import os
import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import asdict, dataclass

import flyq


@dataclass
class Order:
    id: int
    customer: str
    cents: int


@dataclass
class Receipt:
    order_id: int
    cents: int


@contextmanager
def lifespan() -> Iterator[sqlite3.Connection]:
    # The handler runs in another thread. With `--concurrency 1`, its calls never use the connection at once.
    with closing(sqlite3.connect(os.environ.get("DATABASE", "orders.sqlite3"), check_same_thread=False)) as database:
        database.execute(
            "CREATE TABLE IF NOT EXISTS orders (id INTEGER PRIMARY KEY, customer, cents CHECK (cents > 0))"
        )
        yield database


def store(
    records: list[flyq.ConsumerRecord[bytes, Order]],
    producer: flyq.sync.Producer[str, Receipt],
    state: sqlite3.Connection,
) -> None:
    orders = [record.value for record in records if record.value is not None]
    # A locked database raises `OperationalError`, which the command's `--outage-on` names, so the batch waits.
    with state:  # commits, or rolls back if an order is refused
        # A batch is delivered again after a crash, so an order may already be stored.
        state.executemany(
            "INSERT INTO orders VALUES (:id, :customer, :cents) ON CONFLICT (id) DO NOTHING", map(asdict, orders)
        )
    producer.send_many("receipts", [(order.customer, Receipt(order.id, order.cents)) for order in orders])
