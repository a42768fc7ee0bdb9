"""CPU time that each added broker costs for metadata: `python -m bench.observers`.

Measures three voters, then again with observers: idle, and while offsets are committed at a fixed rate.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import tempfile
import time
from statistics import mean

from bench.process import cpu_seconds
from flyq.client.api import Client
from flyq.model.ids import TopicPartition
from flyq.testing import LocalCluster

PARTITION = TopicPartition("bench", 0)


async def measure(cluster: LocalCluster, client: Client, rate: int, seconds: float) -> dict[int, float]:
    """Return each broker's CPU seconds per second, with `rate` metadata changes per second."""
    pids = {broker: cluster.pid(broker) for broker in cluster.ids}
    before, began = {broker: cpu_seconds(pid) for broker, pid in pids.items()}, time.monotonic()
    for number in range(int(rate * seconds)):
        await asyncio.sleep(began + number / rate - time.monotonic())
        await client.admin.reset_group_offsets("bench", {PARTITION: number % 2})
    await asyncio.sleep(began + seconds - time.monotonic())
    return {broker: (cpu_seconds(pid) - before[broker]) / seconds for broker, pid in pids.items()}


async def run(directory: str, observers: int, rate: int, seconds: float) -> None:
    async with LocalCluster(directory) as cluster, cluster.connect("bench") as client:
        await client.admin.create_topics([PARTITION.topic])
        async with client.producer() as producer:
            await producer.send(PARTITION.topic, b"x", partition=0)
        await client.admin.reset_group_offsets("bench", {PARTITION: 1})
        controller = (await client.admin.describe_cluster()).controller
        before = [await measure(cluster, client, changes, seconds) for changes in (0, rate)]
        added = await asyncio.gather(*(cluster.add_broker() for _ in range(observers)))
        await asyncio.sleep(1)  # startup work
        after = [await measure(cluster, client, changes, seconds) for changes in (0, rate)]
        if controller is None or (await client.admin.describe_cluster()).controller != controller:
            raise SystemExit("the controller changed during the run; repeat it")
    rows = {
        "controller, three brokers": [cpu[controller] for cpu in before],
        "controller, per observer": [
            (b[controller] - a[controller]) / observers for a, b in zip(before, after, strict=True)
        ],
        "observer": [mean(cpu[broker] for broker in added) for cpu in after],
    }
    for name, (idle, busy) in rows.items():
        print(f"{name:26} idle {idle:6.2%} of a core, {(busy - idle) / rate * 1e3:5.2f} ms per change")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--observers", type=int, default=6)
    parser.add_argument("--rate", type=int, default=50, help="metadata changes per second")
    parser.add_argument("--seconds", type=float, default=6, help="duration of each of the four measurements")
    options = parser.parse_args()
    logging.disable(logging.WARNING)  # clients warn while the brokers start
    with tempfile.TemporaryDirectory() as directory:
        asyncio.run(run(directory, options.observers, options.rate, options.seconds))


if __name__ == "__main__":
    main()
