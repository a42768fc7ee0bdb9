"""Replica moves: `python -m bench.moves --size 1GiB`. Needs twice that much disk space.

Moves one partition between two of three local brokers, and reports the rate against a flushed file copy, the CPU
cost, the brokers' peak memory, and a producer's p99 latency on that partition with and without a throttled move.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import shutil
import tempfile
import time
from pathlib import Path

from bench.flyq_cluster import FlyqCluster, running_cluster
from bench.options import Options
from bench.process import cpu_seconds, memory_mib
from bench.stats import percentile
from flyq.client.api import Client, connect
from flyq.model.ids import TopicPartition
from flyq.model.limits import MIB
from flyq.model.units import parse_size

PARTITION = TopicPartition("moves", 0)
RECORD_BYTES = 4096
SENDS_PER_SECOND = 500
ROUNDS = 3


def copy_seconds(segments: list[Path], directory: Path) -> float:
    """Return the time to copy and flush the same files."""
    with tempfile.TemporaryDirectory(dir=directory) as target:
        began = time.perf_counter()
        for segment in segments:
            with open(shutil.copy(segment, target), "rb") as copy:
                os.fsync(copy.fileno())
        return time.perf_counter() - began


async def fill(client: Client, topic: str, size: int, partitions: int = 1) -> None:
    """Create a topic with one replica and `size` bytes of records."""
    await client.admin.create_topics({topic: {"num_partitions": partitions, "replication_factor": 1}})
    value = os.urandom(RECORD_BYTES)
    async with client.producer() as producer:
        for _ in range(size // RECORD_BYTES):
            await producer.send(topic, value)


async def latencies(client: Client, seconds: float) -> list[float]:
    """Send at a fixed rate, without waiting for earlier sends, so that a stall affects all records due during it."""
    async with client.producer(linger_ms=0) as producer:

        async def send() -> float:
            began = time.perf_counter()
            await producer.send_and_wait(PARTITION.topic, bytes(100))
            return time.perf_counter() - began

        await send()
        start, sends = time.perf_counter(), []
        for number in range(int(seconds * SENDS_PER_SECOND)):
            await asyncio.sleep(start + number / SENDS_PER_SECOND - time.perf_counter())
            sends.append(asyncio.create_task(send()))
        return await asyncio.gather(*sends)


async def measure_rate(cluster: FlyqCluster, client: Client) -> None:
    segments = sorted(cluster.directory.glob(f"1/**/{PARTITION}/*.log"))
    mib = sum(segment.stat().st_size for segment in segments) / MIB
    copied = await asyncio.to_thread(copy_seconds, segments, cluster.directory)
    await asyncio.to_thread(os.sync)
    cpu_before, began = list(map(cpu_seconds, cluster.pids)), time.perf_counter()
    await client.admin.reassign_partitions({PARTITION: [2]})
    while True:
        await asyncio.sleep(0.02)  # `wait_for_reassignments` polls too rarely to time a short move
        if not (await client.admin.describe_cluster()).reassigning and not await client.admin.list_reassignments():
            break
    moved = time.perf_counter() - began
    sender, receiver = ((cpu_seconds(cluster.pids[index]) - cpu_before[index]) * 1000 / mib for index in (0, 1))
    print(f"move {mib / moved:.0f} MiB/s, copy {mib / copied:.0f} MiB/s: ratio {copied / moved:.2f} (target 0.5)")
    print(f"CPU per MiB: sender {sender:.2f} ms, receiver {receiver:.2f} ms")
    sender, receiver = (memory_mib(pid, "VmHWM") for pid in cluster.pids[:2])
    print(f"peak memory after moving {mib:.0f} MiB: sender {sender:.0f} MiB, receiver {receiver:.0f} MiB")


async def measure_latency(client: Client, throttle: int, seconds: float) -> None:
    idle, moving, copied = [], [], 0
    for _ in range(ROUNDS):
        await asyncio.sleep(1)  # the previous replica is being deleted
        await asyncio.to_thread(os.sync)
        idle += await latencies(client, seconds)
        await client.admin.reassign_partitions({PARTITION: [3]}, throttle=throttle)
        moving += await latencies(client, seconds)
        [reassignment] = await client.admin.list_reassignments()
        copied += (reassignment.size_bytes or 0) - (reassignment.remaining_bytes or 0)
        await client.admin.cancel_reassignments()
    before, during = (percentile(sorted(values), 0.99) * 1000 for values in (idle, moving))
    print(f"throttle {throttle / MIB:.0f} MiB/s: about {copied / MIB / seconds / ROUNDS:.0f} MiB/s copied")
    print(f"produce p99 {before:.2f} ms idle, {during:.2f} ms moving: ratio {during / before:.2f} (target at most 2)")


async def run(directory: Path, options: argparse.Namespace) -> None:
    async with (
        running_cluster(Options(directory, nodes=3, peer_tls=options.peer_tls)) as cluster,
        connect(cluster.address, client_id="bench") as client,
    ):
        await fill(client, PARTITION.topic, options.size)
        await measure_rate(cluster, client)
        if options.throttle:
            await measure_latency(client, options.throttle, min(4.0, options.size / options.throttle / 3))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--size", type=parse_size, default="1GiB", help="size of the partition")
    parser.add_argument("--throttle", type=parse_size, default="20MiB", help="per second; 0 skips the latency part")
    parser.add_argument("--peer-tls", action=argparse.BooleanOptionalAction, default=True)
    parser.add_argument("--directory", help="data directory")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="flyq-bench-", dir=options.directory) as directory:
        asyncio.run(run(Path(directory), options))


if __name__ == "__main__":
    main()
