"""The record type and topics that the API and the worker share."""

import contextlib
import os

from pydantic import BaseModel, PositiveInt

import flyq
from flyq import codecs


class Order(BaseModel):
    id: int
    customer: str
    cents: PositiveInt


TOPIC = "orders"
DEAD_LETTERS = "orders.dlq"
KEY = codecs.text()
VALUE = codecs.json(Order)


def connect() -> flyq.Client:
    return flyq.connect(os.environ.get("FLYQ_BOOTSTRAP_SERVERS", "localhost:7171"))


async def create_topics(client: flyq.Client) -> None:
    for name in (TOPIC, DEAD_LETTERS):
        with contextlib.suppress(flyq.errors.TopicExists):
            await client.admin.create_topics({name: {"num_partitions": 3}})
