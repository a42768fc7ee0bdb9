"""A cluster whose brokers run in the test's process, with Kafka ports and without security or flushes."""

from __future__ import annotations

import asyncio
import contextlib
import datetime

from flyq.app.broker import Broker
from flyq.app.config import load_config
from flyq.app.offline.new_cluster import make_plan, write_cluster
from flyq.host.os_filesystem import OsFileSystem
from flyq.host.ports import reserved_ports
from flyq.host.temporary import UnflushedFileSystem
from tests.support.waiting import until

SETTINGS = {"FLYQ_STORAGE__RESERVE_BYTES": "0", "FLYQ_STORAGE__HOUSEKEEPING_INTERVAL_MS": "500"}


def broker_of(directory, number):
    return Broker(load_config(f"{directory}/{number}/flyq.toml", SETTINGS, {})[0], fs=UnflushedFileSystem())


@contextlib.asynccontextmanager
async def in_process_cluster(directory, size):
    with reserved_ports(4 * size) as ports:
        free, numbers = iter(ports), range(1, size + 1)
        members = [f"{number}@127.0.0.1:{next(free)}:{next(free)}:{next(free)}" for number in numbers]
        plan = make_plan(members, security=False, kafka_ports=list(free))
        write_cluster(OsFileSystem(), str(directory), plan, datetime.datetime.now(datetime.UTC))
        brokers = [broker_of(directory, number) for number in numbers]
        try:
            await asyncio.gather(*(broker.start() for broker in brokers))
            await until(lambda: all(len(broker.core.facts().brokers) == size for broker in brokers))
            yield brokers
        finally:
            await asyncio.gather(*(broker.stop(clean=False) for broker in brokers))
