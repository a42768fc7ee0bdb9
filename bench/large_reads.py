"""What a broker reads and spends to serve large records, in two versions: `python -m bench.large_reads BASE [HEAD]`.

See "Large records" in bench/README.md.
"""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from collections.abc import Sequence
from operator import truediv
from statistics import median

from bench.flyq_cluster import FlyqCluster, running_cluster
from bench.headline.command import positive
from bench.lockstep import comparison_parser, print_comparison, use_one_core
from bench.options import Options
from bench.process import bytes_read, cpu_seconds
from bench.significance import PairedRun
from bench.source_tree import CannotCompare
from bench.table import text_table
from bench.transactions.replay_readers import Replay, read_all

ROWS = {"600kB": 600_000, "1.1MB": 1_100_000, "3MB": 3_000_000, "8MB": 8_000_000}
"""The size of a record, which has a batch of its own."""
_TOPIC = "large"
_PARTITIONS = 6
_PASSES = 3


async def _fill(brokers: FlyqCluster, protocol: str, size: int, count: int) -> Replay:
    """Write `count` records to each partition, and return how to read them."""
    value = os.urandom(size)
    async with brokers.connect() as client:
        configs = {"flush.policy": "os", "retention.ms": "-1"}
        await client.admin.create_topics({_TOPIC: {"num_partitions": _PARTITIONS, "configs": configs}})
        state, *_ = await client.admin.describe_partitions([_TOPIC])
        async with client.producer() as producer:
            for number in range(count * _PARTITIONS):
                await producer.send(_TOPIC, value, partition=number % _PARTITIONS)
                await producer.flush()
    addresses = brokers.address, brokers.kafka_address
    return Replay(protocol, True, *addresses, _TOPIC, state.topic_id, _PARTITIONS, [range(count)], 600)


async def _replay(brokers: FlyqCluster, replay: Replay) -> tuple[float, float]:
    """Return the broker's CPU seconds and the bytes that it read, per record."""
    [pid], records = brokers.pids, len(replay.ranges[0]) * _PARTITIONS
    seconds, size = cpu_seconds(pid), bytes_read(pid)
    if (found := (await read_all(replay)).records) != records:
        raise CannotCompare(f"{found} records were read instead of {records}")
    return (cpu_seconds(pid) - seconds) / records, (bytes_read(pid) - size) / records


async def measure(size: int, protocol: str, total: int, base: Options, head: Options) -> tuple[PairedRun, list[float]]:
    """Let both versions serve the same records in turn, on one core. Also return each one's bytes read per byte."""
    count = max(total // size // _PARTITIONS, 1)
    base, head = (options._replace(kafka_listener=True) for options in (base, head))
    async with running_cluster(base) as first, running_cluster(head) as second:
        logs = [(brokers, await _fill(brokers, protocol, size, count)) for brokers in (first, second)]
        use_one_core(first.pids + second.pids)
        passes = [[await _replay(*log) for log in logs] for _ in range(_PASSES)]
        await asyncio.gather(first.kill(), second.kill())
    base_costs, head_costs = ([each[version][0] for each in passes] for version in (0, 1))
    run = PairedRun(median(base_costs), median(head_costs), median(map(truediv, head_costs, base_costs)))
    return run, [max(each[version][1] for each in passes) / size for version in (0, 1)]


def main(argv: Sequence[str]) -> int:
    parser = comparison_parser("bench.large_reads", "the cost of serving large records", ROWS)
    parser.add_argument("--megabytes", type=positive(int), default=200, help="the size of the topic  [200]")
    parser.add_argument("--protocol", choices=("native", "kafka"), default="native", help="of the reader  [native]")
    args = parser.parse_args(argv)
    copies: dict[str, list[list[float]]] = {}

    async def measure_row(name: str, base: Options, head: Options) -> PairedRun:
        run, ratios = await measure(ROWS[name], args.protocol, args.megabytes * 1_000_000, base, head)
        copies.setdefault(name, []).append(ratios)
        return run

    if status := print_comparison("bench.large_reads", args, "1 record", measure_row):
        return status
    rows = [[name, *(f"{max(ratios):.2f}" for ratios in zip(*runs, strict=True))] for name, runs in copies.items()]
    print(f"\n{text_table(('bytes read per byte served', 'base', 'head'), rows, {1, 2})}")
    return 0


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # stop the brokers, as on Ctrl-C
    sys.exit(main(sys.argv[1:]))
