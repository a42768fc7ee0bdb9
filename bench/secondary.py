"""Measure produce throughput with zero, one and three secondary indexes, in interleaved runs.

    python -m bench.secondary --seconds 5 --runs 5

One broker, one client process, acks=all. Records have a key and a JSON value of about 200 bytes. Prints median rates,
their ratio to the rate without indexes, and the indexing backlog at the last acknowledgement. Slow results do not fail
the run.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import random
import statistics
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

from bench.flyq_server import FlyqServer
from flyq.cli.common.runtime import loop_factory
from flyq.client.api import Client, connect
from flyq.model.errors import FlyqError

FIELDS = {"none": "", "one": "key", "three": "key,json:trace,json:user.id"}
RECORDS = 1_000
"""Of one call."""
CONCURRENCY = 8
_LISTS = 500


class Run(NamedTuple):
    """Records a second, CPU seconds of the broker per million records, and of the indexes at the end: records and
    seconds behind."""

    rate: float
    cpu: float
    stale_records: int
    stale_seconds: float


def record(rng: random.Random, number: int) -> tuple[bytes, bytes]:
    """Key and value. Key and trace are its own, the user is one of 10,000."""
    trace, note = rng.randbytes(16).hex().encode(), rng.randbytes(32).hex().encode()
    value = b'{"id":%d,"trace":"%s","user":{"id":%d,"name":"somebody"},"amount":%d.25,"note":"%s"}' % (
        number, trace, rng.randrange(10_000), rng.randrange(1_000), note,
    )  # fmt: skip
    return b"order-%010d" % number, value


async def produce(client: Client, topic: str, lists: list[list[tuple[bytes, bytes]]], seconds: float) -> float:
    """Records a second, from the first call to the last acknowledgement."""
    began, sent = time.perf_counter(), 0

    async def work() -> None:
        nonlocal sent
        while time.perf_counter() < began + seconds:
            sent += RECORDS
            results = await producer.send_many(topic, lists[sent // RECORDS % len(lists)])
            if isinstance(results[-1], FlyqError):
                raise results[-1]

    async with client.producer(acks="all") as producer:
        await producer.send_and_wait(topic, b"first")
        began = time.perf_counter()
        async with asyncio.TaskGroup() as group:
            for _ in range(CONCURRENCY):
                group.create_task(work())
        return sent / (time.perf_counter() - began)


async def once(
    server: FlyqServer, client: Client, fields: str, lists: list[list[tuple[bytes, bytes]]], seconds: float
) -> Run:
    """A new topic for each run, gone at the end."""
    name = f"bench-{time.monotonic_ns()}"
    configs = {"file.delete.delay.ms": "0"} | ({"index.secondary": fields} if fields else {})
    await client.admin.create_topics({name: {"num_partitions": 6, "configs": configs}})
    os.sync()
    cpu = server.cpu_seconds()
    rate = await produce(client, name, lists, seconds)
    cpu = server.cpu_seconds() - cpu
    found = [i.index for i in await client.admin.describe_indexes(await client.admin.describe_partitions([name]))]
    secondary = [index for index in found if index.kind in fields.split(",")]
    await client.admin.delete_topics([name])
    return Run(
        rate,
        cpu / (rate * seconds) * 1e6,
        sum(index.stale_records for index in secondary) // max(fields.count(",") + 1, 1),
        max((index.stale_ms / 1000 for index in secondary), default=0.0),
    )


async def measure(options: argparse.Namespace) -> None:
    rng = random.Random(1)
    lists = [[record(rng, at * RECORDS + n) for n in range(RECORDS)] for at in range(_LISTS)]
    found: dict[str, list[Run]] = {name: [] for name in FIELDS}
    with tempfile.TemporaryDirectory(prefix="flyq-bench-", dir=options.directory) as directory:
        server = await FlyqServer.start(Path(directory) / "data")
        try:
            async with connect(server.address, client_id="bench") as client:
                await once(server, client, "", lists, options.seconds / 2)  # warm-up
                for _ in range(options.runs):
                    for name, fields in FIELDS.items():
                        found[name].append(await once(server, client, fields, lists, options.seconds))
        except BaseException:
            await server.kill()
            raise
        await server.stop()
    print(f"{'indexes':8} {'records/s':>10} {'of none':>8} {'broker s/M':>11} {'stale records':>14} {'stale s':>8}")
    for name, runs in found.items():
        ratio = statistics.median(run.rate / none.rate for run, none in zip(runs, found["none"], strict=True))
        rate, cpu, records, seconds = (statistics.median(column) for column in zip(*runs, strict=True))
        print(f"{name:8} {rate:10,.0f} {ratio:8.0%} {cpu:11.2f} {records:14,.0f} {seconds:8.1f}")


def main() -> None:
    parser = argparse.ArgumentParser(description="Produce throughput with secondary indexes")
    parser.add_argument("--seconds", type=float, default=5.0, help="duration of a run")
    parser.add_argument("--runs", type=int, default=5, help="runs per case")
    parser.add_argument("--directory", help="parent of the temporary data directory")
    with asyncio.Runner(loop_factory=loop_factory()) as runner:
        runner.run(measure(parser.parse_args()))


if __name__ == "__main__":
    main()
