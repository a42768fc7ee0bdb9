"""The longest write to an unrelated topic while every broker takes a metadata snapshot."""

from __future__ import annotations

import asyncio
import itertools
import os
import time

from bench.flyq_cluster import FlyqCluster
from bench.headline.meter import Sample
from bench.process import memory_mib
from flyq import OffsetAndMetadata, TopicPartition

_PROBE_SECONDS = 0.01
_CONCURRENT_COMMITS = 64
_SNAPSHOTS = 2
"""The first may have begun before the timed section."""


async def measure_pause(brokers: FlyqCluster, groups: int, partitions: int) -> Sample:
    """Store `partitions` offsets for each group. One group then commits until each broker has saved its snapshots."""
    offsets = {TopicPartition("events", number): 0 for number in range(partitions)}
    numbers, waits, count = iter(range(groups)), [], len(brokers.addresses)

    async def create_groups() -> None:
        for number in numbers:
            await client.admin.reset_group_offsets(f"group-{number}", offsets)

    async def probe() -> None:
        for number in itertools.count():
            begin = time.perf_counter()
            await producer.send_and_wait("probe", b"probe", partition=number % count)
            waits.append(time.perf_counter() - begin)
            if finished.is_set():
                return
            await asyncio.sleep(_PROBE_SECONDS)

    async with brokers.connect() as client, brokers.connect() as other, other.producer() as producer:
        await client.admin.create_topics({"events": {"num_partitions": partitions}, "probe": {"num_partitions": count}})
        for number in range(count):
            await producer.send_and_wait("probe", b"probe", partition=number)
        await asyncio.gather(*(create_groups() for _ in range(_CONCURRENT_COMMITS)))
        await asyncio.to_thread(os.sync)  # or the kernel writes back the set-up's data during the timed section
        versions: dict[int, set[int]] = {broker: set() for broker in brokers.addresses}
        finished, turn = asyncio.Event(), 0
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(probe())
            while min(map(len, versions.values())) <= _SNAPSHOTS:
                # The padding only fills the Raft journal sooner.
                padded = OffsetAndMetadata(0, str(turn := turn + 1).ljust(1000))
                await client.admin.reset_group_offsets("group-0", dict.fromkeys(offsets, padded))
                for broker, seen in versions.items():
                    seen.add(_snapshot_time(brokers, broker))
            finished.set()
    return {
        "seconds": max(waits),
        "writes": len(waits),
        "memory": max(memory_mib(pid, "VmHWM") for pid in brokers.pids),
    }


def _snapshot_time(brokers: FlyqCluster, broker: int) -> int:
    path = brokers.directory / str(broker) / "data" / "raft" / "snapshot"
    return path.stat().st_mtime_ns if path.exists() else 0
