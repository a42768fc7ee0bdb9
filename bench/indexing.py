"""A broker's CPU time to index a record's key, for two versions: `python -m bench.indexing BASE [HEAD]`.

See "CPU time to index" in bench/README.md.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import signal
import sys
from collections.abc import Sequence
from typing import NamedTuple

from bench.flyq_cluster import FlyqCluster, running_cluster
from bench.headline.command import positive
from bench.lockstep import comparison_parser, print_comparison, use_one_core
from bench.options import Options
from bench.process import cpu_seconds
from bench.significance import PairedRun
from bench.source_tree import CannotCompare
from flyq import Client
from flyq.kafka.tables.produce import ProducePartition, ProduceRequest, ProduceTopic
from flyq.records.builder import encode_batch
from flyq.records.header import MAGIC_KAFKA, parse_header
from flyq.records.rewriting.conversion import convert
from tests.support.kafka.listener import raw_client


class Workload(NamedTuple):
    records: int
    per_batch: int
    keys: int


ROWS = {
    "distinct-keys": Workload(4_000_000, 100, 2_000_000),
    "repeated-keys": Workload(4_000_000, 100, 10_000),
    "single-records": Workload(100_000, 1, 2_000_000),
}
_TOPIC, _PARTITIONS = "indexed", 12
_VALUE = bytes(100)
_POLL_SECONDS = 0.5


def _key(number: int) -> bytes:
    return b"customer-%012d" % number


def _kafka_batch(keys: Sequence[bytes]) -> bytes:
    native = encode_batch([1] * len(keys), keys, [_VALUE] * len(keys))
    [part] = convert(native, parse_header(native), MAGIC_KAFKA)
    return bytes(part.data)


async def _fill(clusters: Sequence[FlyqCluster], workload: Workload) -> None:
    """Write the same batches to both clusters."""
    rng, configs = random.Random(1), {"flush.policy": "os", "retention.ms": "-1"}
    for brokers in clusters:
        async with brokers.connect() as client:
            await client.admin.create_topics({_TOPIC: {"num_partitions": _PARTITIONS, "configs": configs}})
    async with raw_client(clusters[0].kafka_address) as first, raw_client(clusters[1].kafka_address) as second:
        for _ in range(0, workload.records, workload.per_batch * _PARTITIONS):
            data = []
            for partition in range(_PARTITIONS):
                keys = [_key(rng.randrange(workload.keys)) for _ in range(workload.per_batch)]
                data.append(ProducePartition(partition, _kafka_batch(keys)))
            for connection in (first, second):
                response = await connection.call(ProduceRequest(topic_data=[ProduceTopic(_TOPIC, data)]), 9)
                if codes := {result.error_code for result in response.responses[0].partition_responses} - {0}:
                    raise CannotCompare(f"a write failed with Kafka's error codes {codes}")


async def indexed_records(client: Client, topic: str) -> int:
    """Wait until the index is complete, and return its number of entries."""
    states = await client.admin.describe_partitions([topic])
    while True:
        await asyncio.sleep(_POLL_SECONDS)
        indexes = [item.index for item in await client.admin.describe_indexes(states) if item.index.kind == "key"]
        if len(indexes) == len(states) and not any(index.stale_records for index in indexes):
            return sum(index.entries for index in indexes)


async def _seconds_per_record(brokers: FlyqCluster, workload: Workload) -> float:
    [pid] = brokers.pids
    async with brokers.connect() as client:
        before = cpu_seconds(pid)
        await client.admin.alter_topics({_TOPIC: {"set": {"index.secondary": "key"}}})
        records = await indexed_records(client, _TOPIC)
        seconds = cpu_seconds(pid) - before
    if records < workload.records:
        raise CannotCompare(f"only {records} of {workload.records} records were indexed")
    return seconds / records


async def measure(workload: Workload, base: Options, head: Options) -> PairedRun:
    """Let both versions index the same records at the same time, on one core."""
    base, head = (options._replace(kafka_listener=True) for options in (base, head))
    async with running_cluster(base) as first, running_cluster(head) as second:
        await _fill([first, second], workload)
        use_one_core(first.pids + second.pids)
        costs = await asyncio.gather(*(_seconds_per_record(brokers, workload) for brokers in (first, second)))
        await asyncio.gather(first.kill(), second.kill())
    return PairedRun(costs[0], costs[1], costs[1] / costs[0])


def parse_arguments(argv: Sequence[str]) -> argparse.Namespace:
    parser = comparison_parser("bench.indexing", "the CPU time to index a key", ROWS)
    parser.add_argument("--scale", type=positive(float), default=1.0, help="a factor for the number of records  [1]")
    return parser.parse_args(argv)


def main(argv: Sequence[str]) -> int:
    args = parse_arguments(argv)

    async def measure_row(name: str, base: Options, head: Options) -> PairedRun:
        return await measure(ROWS[name]._replace(records=max(int(ROWS[name].records * args.scale), 1)), base, head)

    return print_comparison("bench.indexing", args, "1 record", measure_row)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # stop the brokers, as on Ctrl-C
    sys.exit(main(sys.argv[1:]))
