"""Temporary topics for a single benchmark run."""

from __future__ import annotations

import itertools
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from bench.payload import Shape, value_lists
from flyq.client.api import Client
from flyq.model.errors import FlyqError
from flyq.model.ids import TopicPartition

DURABILITY_POLICIES = {"os": "os", "fsync": "group"}
"""What a row says, and the `flush.policy` that gives it."""

_PATIENCE = 120_000
"""ms. No clock runs meanwhile, and a disk that frees gigabytes of other runs' files may be busy for long."""

_numbers = itertools.count(1)


class Topic:
    """A topic and the client that made it."""

    def __init__(self, client: Client, name: str, partitions: int) -> None:
        self._client = client
        self.name = name
        self.partitions = partitions

    @property
    def all_partitions(self) -> list[TopicPartition]:
        """Its partitions."""
        return [TopicPartition(self.name, number) for number in range(self.partitions)]

    async def record_count(self) -> int:
        """Records in all partitions, by the brokers' end offsets."""
        found = await self._client.admin.list_offsets(dict.fromkeys(self.all_partitions, "log_end"))
        return sum(result.offset for result in found.values())


@asynccontextmanager
async def new_topic(client: Client, partitions: int, durability: str) -> AsyncIterator[Topic]:
    """A topic that is deleted at the end, files at once: a run leaves nothing to the next."""
    name = f"bench-{os.getpid()}-{next(_numbers)}"
    configs = {"flush.policy": DURABILITY_POLICIES[durability], "file.delete.delay.ms": "0"}
    await client.admin.create_topics({name: {"num_partitions": partitions, "configs": configs}}, timeout_ms=_PATIENCE)
    yield Topic(client, name, partitions)
    await client.admin.delete_topics([name], timeout_ms=_PATIENCE)


async def fill(client: Client, topic: Topic, shape: Shape, count: int) -> int:
    """Put at least `count` records into a topic, in whole lists. Returns how many."""
    lists = value_lists(shape.value, shape.records)
    async with client.producer() as producer:
        total = 0
        while total < count:
            results = await producer.send_many(topic.name, lists[total // shape.records % len(lists)])
            if isinstance(results[-1], FlyqError):
                raise results[-1]
            total += shape.records
    return total
