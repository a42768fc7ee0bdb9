"""Catching up and moving replicas: `python -m bench.catch_up [ROW ...] [--base SOURCE_TREE]`.

Broker 1 of three receives a topic, either in a move or because it was down while the topic was written. The rows report
the rate, the bytes that it received per byte that it lacked, and what that added to the p90 of another topic's writes.
With `--base`, the runs alternate with those of another version.
"""

from __future__ import annotations

import argparse
import asyncio
import math
import os
import statistics
import tempfile
import time
from collections.abc import Awaitable
from pathlib import Path
from typing import NamedTuple

from bench.flyq_cluster import FlyqCluster, request_metadata, running_cluster
from bench.options import Options
from bench.source_tree import ROOT
from bench.stats import percentile
from flyq.client.api import Client
from flyq.model.ids import TopicPartition

RECEIVER = 1
"""The other brokers connect to the lowest id, so all that they send to it passes its proxies."""
RECORD_BYTES = 50_000
LIVE_PARTITIONS = 12
SENDS_PER_SECOND = 20
_POLL_SECONDS = 0.05
_TIMEOUT_SECONDS = 600
_SLOW_FLUSHES = """
import os, time

def delayed(flush):
    def call(fd):
        time.sleep({seconds})
        flush(fd)
    return call

os.fsync, os.fdatasync = delayed(os.fsync), delayed(os.fdatasync)
"""


class Row(NamedTuple):
    """`bytes_per_second` limits the receiver's link, and `flush_seconds` slows its disk after the restart."""

    megabytes: int
    partitions: int
    restarts: bool = False
    bytes_per_second: float = math.inf
    round_trip: float = 0
    flush_seconds: float = 0


ROWS = {
    "return-slow-disk": Row(100, 100, restarts=True, flush_seconds=0.05),
    "return-100mbit": Row(150, 12, restarts=True, bytes_per_second=12.5e6),
    "move-100mbit": Row(150, 12, bytes_per_second=12.5e6),
    "move-loopback": Row(1000, 12),
    "move-loopback-one": Row(1000, 1),
    "move-50ms": Row(1000, 12, round_trip=0.05),
    "move-50ms-one": Row(500, 1, round_trip=0.05),
}


class Result(NamedTuple):
    """`received_per_byte` is NaN without a proxy to count the bytes."""

    megabytes_per_second: float
    received_per_byte: float
    added_p90: float

    def __str__(self) -> str:
        received = "" if math.isnan(self.received_per_byte) else f", {self.received_per_byte:.2f} bytes per byte"
        return f"{self.megabytes_per_second:.1f} MB/s, added p90 {self.added_p90:.3f} s{received}"


async def _fill(client: Client, row: Row) -> None:
    value = os.urandom(RECORD_BYTES)
    async with client.producer() as producer:
        for number in range(row.megabytes * 1_000_000 // RECORD_BYTES):
            await producer.send("bulk", value, partition=number % row.partitions)
    await asyncio.to_thread(os.sync)


async def _p90_during(client: Client, activity: Awaitable[object]) -> float:
    """Write to the other topic at a fixed rate, without waiting for earlier writes, until `activity` ends."""
    async with client.producer(linger_ms=0) as producer:

        async def send(number: int) -> float:
            began = time.perf_counter()
            await producer.send_and_wait("live", bytes(200), partition=number % LIVE_PARTITIONS)
            return time.perf_counter() - began

        task = asyncio.ensure_future(activity)
        sends: list[asyncio.Task[float]] = []
        while not task.done():
            sends.append(asyncio.create_task(send(len(sends))))
            await asyncio.wait([task], timeout=1 / SENDS_PER_SECOND)
        await task
        return percentile(sorted(await asyncio.gather(*sends)), 0.9)


async def _seconds_until_in_sync(cluster: FlyqCluster) -> float:
    began = time.perf_counter()
    async with asyncio.timeout(_TIMEOUT_SECONDS):
        while True:
            [topic] = (await request_metadata(cluster.addresses[2], ["bulk"], timeout=30)).topics
            if all(RECEIVER in partition.isr for partition in topic.partitions):
                return time.perf_counter() - began
            await asyncio.sleep(_POLL_SECONDS)


async def measure(row: Row, source: Path, directory: Path) -> Result:
    """Run one row on a new cluster of the version in `source`."""
    proxied = row.restarts or row.bytes_per_second < math.inf
    python_path = f"{source}{os.pathsep}{directory}"
    options = Options(directory, nodes=3, source=python_path, round_trip=row.round_trip, proxied=proxied)
    async with running_cluster(options) as cluster, cluster.connect() as client:
        await client.admin.create_topics(
            {"bulk": {"num_partitions": row.partitions}, "live": {"num_partitions": LIVE_PARTITIONS}}
        )
        leaders = {TopicPartition("bulk", number): [2 + number % 2] for number in range(row.partitions)}
        await _p90_during(client, asyncio.sleep(1))  # a partition's first write is slower
        before = await _p90_during(client, asyncio.sleep(2))
        if row.restarts:
            await cluster.kill_broker(RECEIVER)
        else:
            await client.admin.reassign_partitions(leaders)
            await client.admin.wait_for_reassignments()
        await _fill(client, row)
        link = cluster.inbound[RECEIVER]
        link.bytes_per_second, link.carried = row.bytes_per_second, 0
        if row.flush_seconds:
            (directory / "sitecustomize.py").write_text(_SLOW_FLUSHES.format(seconds=row.flush_seconds))
        if row.restarts:
            await cluster.start()
        else:
            await client.admin.reassign_partitions({tp: [*leader, RECEIVER] for tp, leader in leaders.items()})
        seconds = asyncio.create_task(_seconds_until_in_sync(cluster))
        during = await _p90_during(client, seconds)
        received = link.carried / row.megabytes / 1e6 if cluster.proxied_ports else math.nan
        await cluster.kill()  # a clean shutdown would flush every log on the slow disk
        return Result(row.megabytes / seconds.result(), received, during - before)


def compare(name: str, options: argparse.Namespace) -> None:
    """Print each run of a row, and the medians."""
    row = ROWS[name]._replace(megabytes=math.ceil(ROWS[name].megabytes * options.scale))
    sources = {"this tree": ROOT} | ({"base": options.base.resolve()} if options.base else {})
    results: dict[str, list[Result]] = {label: [] for label in sources}
    for run in range(options.runs):
        for label in sorted(sources, reverse=run % 2 == 0):
            with tempfile.TemporaryDirectory(prefix="flyq-bench-", dir=options.directory) as directory:
                results[label].append(asyncio.run(measure(row, sources[label], Path(directory))))
            print(f"  run {run + 1}, {label}: {results[label][-1]}", flush=True)
    medians = {label: Result(*map(statistics.median, zip(*runs, strict=True))) for label, runs in results.items()}
    for label, median in medians.items():
        print(f"{name}, {label}: {median}", flush=True)
    if options.base:
        ratio = medians["this tree"].megabytes_per_second / medians["base"].megabytes_per_second
        print(f"{name}: {ratio:.2f} times the rate of the base", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("rows", nargs="*", metavar="ROW", help=f"any of {', '.join(ROWS)}; all by default")
    parser.add_argument("--base", type=Path, help="a source tree to compare with")
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--scale", type=float, default=1.0, help="multiplies the size of the topic")
    parser.add_argument("--directory", help="data directory")
    options = parser.parse_args()
    if unknown := set(options.rows) - ROWS.keys():
        parser.error(f"unknown rows: {', '.join(sorted(unknown))}")
    if options.base and not (options.base / "flyq").is_dir():
        parser.error(f"{options.base} has no directory flyq")
    if options.runs < 1 or options.scale <= 0:
        parser.error("--runs and --scale must be positive")
    for name in options.rows or ROWS:
        compare(name, options)


if __name__ == "__main__":
    main()
