"""Running FlyQ and Kafka brokers behind one interface, and the client processes that use them."""

from __future__ import annotations

import itertools
import os
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import NamedTuple

import msgspec

from bench.flyq_cluster import FlyqCluster
from bench.headline.meter import Job, Sample, verify
from bench.headline.plan import KAFKA_CLIENTS, Row, Setup
from bench.options import Options
from bench.process import Child
from bench.systems.system import System
from flyq import TopicPartition

Brokers = FlyqCluster | System

MAX_RECORDS = (8 << 30) // 320
"""Limits a run to about 8 GiB over all replicas."""
_FLUSH_POLICIES = {"os": "os", "fsync": "group", "default": "group"}
_ADMIN_TIMEOUT_MS = 120_000
"""Long, because the disk may still be freeing gigabytes from the previous run."""
_topic_numbers = itertools.count(1)


def time_limit(row: Row, options: Options) -> float:
    """Return the seconds after which a row's client counts as hung."""
    return options.seconds + 40 + row.setup.partitions / 10


class Topic(NamedTuple):
    """A topic, and a function that sums its end offsets."""

    brokers: Brokers
    name: str
    count_records: Callable[[], Awaitable[int]]


@asynccontextmanager
async def temporary_topic(brokers: Brokers, setup: Setup) -> AsyncIterator[Topic]:
    """Create a topic, and on exit delete it and its files, so that it does not affect the next run."""
    if isinstance(brokers, System):
        async with brokers.temporary_topic(setup.partitions, setup.durability) as topic:
            yield Topic(brokers, topic.name, lambda: brokers.count_records(topic))
        return
    name = f"bench-{next(_topic_numbers)}"
    partitions = [TopicPartition(name, number) for number in range(setup.partitions)]

    async def count_records() -> int:
        ends = await client.admin.list_offsets(dict.fromkeys(partitions, "log_end"))
        return sum(end.offset for end in ends.values())

    configs = {"flush.policy": _FLUSH_POLICIES[setup.durability], "file.delete.delay.ms": "0"}
    async with brokers.connect() as client:
        await client.admin.create_topics(
            {name: {"num_partitions": setup.partitions, "configs": configs}}, timeout_ms=_ADMIN_TIMEOUT_MS
        )
        yield Topic(brokers, name, count_records)
        await client.admin.delete_topics([name], timeout_ms=_ADMIN_TIMEOUT_MS)


async def run_client(row: Row, topic: Topic, options: Options) -> Sample:
    """Run a row's client in a new process. Raises `RuntimeError` if it fails or its record count is wrong."""
    brokers, setup = topic.brokers, row.setup
    if isinstance(brokers, System):
        address = ",".join(brokers.addresses)
    else:
        address = brokers.kafka_address if row.client in KAFKA_CLIENTS else brokers.address
    action = "produce" if row.action == "produce" else "consume"
    records = MAX_RECORDS // setup.nodes if action == "produce" else await topic.count_records()
    job = Job(
        action, row.client, address, topic.name, setup.partitions, setup.shape, options.seconds, records, brokers.pids
    )
    environment = os.environ | ({"FLYQ_NO_EXTENSIONS": "1"} if row.system == "pure" else {})
    log = options.directory / "client.log"
    log.unlink(missing_ok=True)
    command = sys.executable, "-m", "bench.headline.worker", msgspec.json.encode(job).decode()
    child = await Child.start(*command, log=log, environment=environment)
    try:
        sample = msgspec.json.decode(await child.read_line("sample", time_limit(row, options)), type=Sample)
    finally:
        await child.kill()
    if action == "produce":
        verify(int(sample["records"]) + setup.partitions, await topic.count_records())
    return sample
