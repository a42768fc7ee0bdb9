"""Running FlyQ and Kafka brokers behind one interface, and the client processes that use them."""

from __future__ import annotations

import os
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import NamedTuple

import msgspec

from bench.flyq_cluster import FlyqCluster
from bench.flyq_server import FlyqServer
from bench.headline.meter import Job, Sample, verify
from bench.headline.plan import KAFKA_CLIENTS, Row, Setup
from bench.options import GIB, Options
from bench.process import Child
from bench.systems.system import System
from bench.workloads.topics import new_topic
from flyq import connect

Brokers = FlyqServer | FlyqCluster | System

MAX_RECORDS = 8 * GIB // 320
"""Limits a run to about 8 GiB over all replicas."""


def time_limit(row: Row, options: Options) -> float:
    """Return the seconds after which a row's client counts as hung."""
    return options.seconds + 40 + row.setup.partitions / 10


class Topic(NamedTuple):
    """A topic, and a function that sums its end offsets."""

    brokers: Brokers
    name: str
    count: Callable[[], Awaitable[int]]


@asynccontextmanager
async def temporary_topic(brokers: Brokers, setup: Setup) -> AsyncIterator[Topic]:
    if isinstance(brokers, System):
        async with brokers.topic(setup.partitions, setup.durability) as other:
            yield Topic(brokers, other.name, lambda: brokers.count(other))
    else:
        async with connect(brokers.address) as client, new_topic(client, setup.partitions, setup.durability) as own:
            yield Topic(brokers, own.name, own.record_count)


async def run_client(row: Row, topic: Topic, options: Options) -> Sample:
    """Run a row's client in a new process. Raises `RuntimeError` if it fails or its record count is wrong."""
    brokers, setup = topic.brokers, row.setup
    if isinstance(brokers, System):
        address = ",".join(brokers.addresses)
    else:
        address = brokers.kafka_address if row.client in KAFKA_CLIENTS else brokers.address
    action = "produce" if row.action == "produce" else "consume"
    records = MAX_RECORDS // setup.nodes if action == "produce" else await topic.count()
    job = Job(
        action, row.client, address, topic.name, setup.partitions, setup.shape, options.seconds, records, brokers.pids
    )
    environment = os.environ | ({"FLYQ_NO_EXTENSIONS": "1"} if row.system == "pure" else {})
    log = options.directory / "client.log"
    log.unlink(missing_ok=True)
    command = sys.executable, "-m", "bench.headline.worker", msgspec.json.encode(job).decode()
    child = await Child.start(*command, log=log, environment=environment)
    try:
        sample = msgspec.json.decode(await child.line("sample", time_limit(row, options)), type=Sample)
    finally:
        await child.kill()
    if action == "produce":
        verify(int(sample["records"]) + setup.partitions, await topic.count())
    return sample
