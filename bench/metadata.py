"""Measure the metadata cost of 10,000 partitions: `python -m bench.metadata [--partitions N] [--topics N]`.

Prints the time per command, the snapshot size, how long a snapshot blocks the event loop, a node's startup time (from
the journal and from a snapshot), and memory use. Times are medians of several runs, in ms.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import resource
import statistics
import tempfile
import time
from collections.abc import Callable

from flyq.host.os_filesystem import OsFileSystem
from flyq.metadata.commands.commands import (
    BrokerEndpoint,
    Command,
    CreateTopic,
    FenceBroker,
    RegisterBroker,
    encode_command,
)
from flyq.metadata.machine import MetadataMachine
from flyq.raft.standalone import StandaloneNode

CLUSTER = "bench"
RUNS = 5


def commands(topics: int, partitions: int) -> list[Command]:
    """Three brokers and `topics` topics of RF 3 that have `partitions` partitions together."""
    brokers: list[Command] = [
        RegisterBroker(broker, 1, bytes(16), {"client": BrokerEndpoint(f"b{broker}", 7171)}) for broker in (1, 2, 3)
    ]
    each = partitions // topics
    return brokers + [CreateTopic(f"topic-{number}", each, 3, {"retention.ms": "1000"}) for number in range(topics)]


def median_ms(work: Callable[[], object]) -> float:
    """Of RUNS runs."""
    times = []
    for _ in range(RUNS):
        began = time.perf_counter()
        work()
        times.append((time.perf_counter() - began) * 1000)
    return statistics.median(times)


def resident_mib() -> float:
    """Now, from /proc."""
    with open("/proc/self/statm", encoding="ascii") as file:
        return int(file.read().split()[1]) * resource.getpagesize() / (1 << 20)


def node_of(directory: str, *, create: bool = False) -> StandaloneNode:
    """A node over `directory`."""
    machine = MetadataMachine(CLUSTER)
    return StandaloneNode(OsFileSystem(), directory, machine, cluster_id=CLUSTER, on_failure=print, create=create)


async def start_ms(directory: str) -> float:
    """Of a node that finds its state in `directory`."""
    node = node_of(directory)
    began = time.perf_counter()
    await node.start()
    took = (time.perf_counter() - began) * 1000
    await node.stop()
    return took


async def node_rows(wanted: list[Command]) -> list[tuple[str, str]]:
    """Figures of a node with its files."""
    with tempfile.TemporaryDirectory() as directory:
        node = node_of(f"{directory}/raft", create=True)
        await node.start()
        began = time.perf_counter()
        for command in wanted:
            await node.propose(encode_command(command))
        made = (time.perf_counter() - began) * 1000 / len(wanted)
        await node.stop()
        journal = statistics.median([await start_ms(f"{directory}/raft") for _ in range(RUNS)])
        node = node_of(f"{directory}/raft")
        await node.start()
        await node.take_snapshot()
        await node.stop()
        snapshot = statistics.median([await start_ms(f"{directory}/raft") for _ in range(RUNS)])
    return [
        ("a command, proposed alone, fsync included", f"{made:.2f} ms"),
        ("start of a node from its journal", f"{journal:.1f} ms"),
        ("start of a node from a snapshot", f"{snapshot:.1f} ms"),
    ]


def machine_rows(wanted: list[Command]) -> list[tuple[str, str]]:
    """Figures of the state machine alone."""
    gc.collect()
    before = resident_mib()
    machine = MetadataMachine(CLUSTER)
    for index, command in enumerate(wanted, 1):
        machine.apply(index, encode_command(command))
    gc.collect()
    held = resident_mib() - before
    data = machine.snapshot()
    index = len(wanted)
    fence = encode_command(FenceBroker(1, 1))
    image = machine.image

    def fence_one() -> None:
        machine.image = image
        machine.apply(index + 1, fence)

    return [
        ("size of the snapshot", f"{len(data) / 1024:.0f} KiB"),
        ("pause of the event loop for a snapshot", f"{median_ms(machine.snapshot):.1f} ms"),
        ("pause for installing one", f"{median_ms(lambda: MetadataMachine(CLUSTER).restore(data, index)):.1f} ms"),
        ("pause for fencing a broker that is in every partition", f"{median_ms(fence_one):.1f} ms"),
        ("memory of the state", f"{held:.1f} MiB"),
    ]


def main() -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(description="Measure the metadata cost of many partitions.")
    parser.add_argument("--partitions", type=int, default=10_000)
    parser.add_argument("--topics", type=int, default=100)
    options = parser.parse_args()
    wanted = commands(options.topics, options.partitions)
    rows = machine_rows(wanted) + asyncio.run(node_rows(wanted))
    print(f"{options.partitions} partitions of {options.topics} topics, RF 3")
    for what, value in rows:
        print(f"{what:<56}{value:>12}")


if __name__ == "__main__":
    main()
