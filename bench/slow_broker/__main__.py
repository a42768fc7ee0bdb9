"""Measure write latency while one of three brokers is slow, and how soon FlyQ names that broker."""

from __future__ import annotations

import argparse
import asyncio
import itertools
import os
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

from bench.failover import cut_skip_reason
from bench.slow_broker.clusters import PARTITIONS, TOPIC, Subject, flyq_subject, kafka_subject
from bench.slow_broker.faults import DISK_FAULTS, FAULTS, slow_disk
from bench.stats import percentile
from bench.systems.kafka import Kafka
from tests.support.network.netns import Network

RECORDS_PER_SECOND = 20
WARM_UP_SECONDS = 10
"""A JVM that has just started is still compiling."""
HEALTHY_SECONDS = 5
SETTLING_SECONDS = 40
MEASURED_SECONDS = 10


@dataclass
class Write:
    sent_at: float
    acknowledged_at: float | None = None


class Load:
    """Writes at a fixed rate, whatever the latency. A failed write ends the benchmark."""

    def __init__(self, subject: Subject, tasks: asyncio.TaskGroup, record_bytes: int) -> None:
        self._subject, self._tasks, self._record_bytes = subject, tasks, record_bytes
        self._partitions = itertools.cycle(range(PARTITIONS))

    async def run(self, seconds: float) -> float:
        """Return the p90 latency in seconds. A write that is still unacknowledged counts with its age."""
        writes = []
        for _ in range(int(seconds * RECORDS_PER_SECOND)):
            writes.append(write := Write(time.monotonic()))
            self._tasks.create_task(self._send(write))
            await asyncio.sleep(1 / RECORDS_PER_SECOND)
        now = time.monotonic()
        return percentile(sorted((write.acknowledged_at or now) - write.sent_at for write in writes), 0.9)

    async def _send(self, write: Write) -> None:
        await self._subject.send(next(self._partitions), os.urandom(self._record_bytes))
        write.acknowledged_at = time.monotonic()


async def watch_slow_brokers(subject: Subject, reports: dict[int, str]) -> None:
    """Add the first report about each broker to `reports`, until cancelled."""
    if subject.flyq is None:
        return
    began = time.monotonic()
    async with subject.flyq.connect("", "", *subject.flyq.others(subject.node)) as client:
        while True:
            for broker in (await client.admin.describe_cluster()).brokers:
                if broker.slow:
                    name = "named" if broker.broker_id == subject.broker_id else "A HEALTHY BROKER named"
                    reports.setdefault(
                        broker.broker_id, f"{name} after {time.monotonic() - began:.0f} s ({broker.slow})"
                    )
            await asyncio.sleep(0.5)


async def measure_fault(subject: Subject, fault: str) -> str:
    reports: dict[int, str] = {}
    async with asyncio.TaskGroup() as tasks:
        load = Load(subject, tasks, 40_000 if fault == "narrow-link" else 200)
        await load.run(WARM_UP_SECONDS)
        healthy = await load.run(HEALTHY_SECONDS)
        async with FAULTS[fault](subject):
            watcher = tasks.create_task(watch_slow_brokers(subject, reports))
            first = await load.run(MEASURED_SECONDS)
            await load.run(SETTLING_SECONDS - MEASURED_SECONDS)
            last = await load.run(MEASURED_SECONDS)
            watcher.cancel()
    latencies = f"p90 {healthy:.3f} s healthy, {first:.3f} s at first, {last:.3f} s after {SETTLING_SECONDS} s"
    return "; ".join([latencies, *reports.values()])


async def measure_demotion(subject: Subject) -> str:
    cluster = subject.flyq
    assert cluster is not None

    async def is_in_no_isr() -> bool:
        isrs = [state.isr for tp, state in (await cluster.partitions()).items() if tp.topic == TOPIC]
        return bool(isrs) and not any(subject.broker_id in isr for isr in isrs)

    async with asyncio.TaskGroup() as tasks, slow_disk(subject):
        load = Load(subject, tasks, 200)
        before = await load.run(HEALTHY_SECONDS)
        meanwhile, began = tasks.create_task(load.run(SETTLING_SECONDS)), time.monotonic()
        await (await cluster.client()).admin.demote_broker(subject.broker_id)
        await cluster.until(is_in_no_isr, "the demoted broker is in no ISR")
        seconds = time.monotonic() - began
        meanwhile.cancel()
        after = await load.run(HEALTHY_SECONDS)
    return f"in no ISR after {seconds:.1f} s; p90 {before:.3f} s before, {after:.3f} s afterwards"


async def measure(system: str, row: str, directory: Path, network: Network, *, controller: bool) -> str:
    running = (
        kafka_subject(directory, network)
        if system == "kafka"
        else flyq_subject(directory, network, controller=controller)
    )
    async with running as subject:
        await asyncio.gather(*(subject.send(partition, b"first") for partition in range(PARTITIONS)))
        return await (measure_demotion(subject) if row == "demote" else measure_fault(subject, row))


def main() -> None:
    rows, systems = [*FAULTS, "demote"], ["flyq", "kafka"]
    parser = argparse.ArgumentParser(prog="python -m bench.slow_broker", description=__doc__)
    parser.add_argument("--rows", nargs="+", choices=rows, default=rows, help="about a minute each  [all]")
    parser.add_argument("--systems", nargs="+", choices=systems, default=systems, help="[both]")
    parser.add_argument("--controller", action="store_true", help="slow FlyQ's controller instead of another broker")
    options = parser.parse_args()
    if reason := cut_skip_reason():
        sys.exit(reason)
    if "kafka" in options.systems:
        Kafka.install()
    for row, system in itertools.product(options.rows, options.systems):
        if system == "kafka" and row in (*DISK_FAULTS, "demote"):
            continue
        with tempfile.TemporaryDirectory(prefix="flyq-bench-") as directory, Network(3) as network, network.entered():
            result = asyncio.run(measure(system, row, Path(directory), network, controller=options.controller))
        print(f"{row:12} {system:6} {result}", flush=True)


if __name__ == "__main__":
    main()
