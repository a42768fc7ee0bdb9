"""A broker's CPU time to serve single-record batches, for two versions: `python -m bench.small_reads BASE [HEAD]`.

See "Single-record batches" in bench/README.md.
"""

from __future__ import annotations

import asyncio
import signal
import sys
from collections.abc import Sequence
from contextlib import aclosing
from operator import truediv
from statistics import median
from typing import NamedTuple

from bench.flyq_cluster import FlyqCluster, running_cluster
from bench.headline.command import positive
from bench.lockstep import comparison_parser, print_comparison, use_one_core
from bench.options import Options
from bench.process import cpu_seconds
from bench.significance import PairedRun
from bench.source_tree import CannotCompare
from bench.transactions.replay_readers import Replay, read_all
from flyq.net.client import ClientConnection
from flyq.records.builder import encode_batch
from flyq.records.header import MAGIC, MAGIC_KAFKA, parse_header
from flyq.records.rewriting.conversion import convert
from tests.support.kafka.batches import produce_batch


class Row(NamedTuple):
    """How records are stored, and the protocol that reads them."""

    magic: int
    protocol: str
    per_batch: int = 1
    transactions: bool = False


ROWS = {
    "kafka-to-kafka": Row(MAGIC_KAFKA, "kafka"),
    "kafka-to-flyq": Row(MAGIC_KAFKA, "native"),
    "flyq-to-kafka": Row(MAGIC, "kafka"),
    "flyq-to-flyq": Row(MAGIC, "native"),
    "kafka-to-kafka-transactions": Row(MAGIC_KAFKA, "kafka", transactions=True),
    "flyq-to-flyq-transactions": Row(MAGIC, "native", transactions=True),
    "kafka-to-kafka-100": Row(MAGIC_KAFKA, "kafka", 100),
    "kafka-to-flyq-100": Row(MAGIC_KAFKA, "native", 100),
}
_TOPIC = "replayed"
_RECORDS_PER_REQUEST = 500
_PASSES = 3
_KEY, _VALUE = bytes(21), bytes(100)


async def _fill(brokers: FlyqCluster, row: Row, requests: int) -> Replay:
    """Write the log, and return how to read it."""
    batch = bytes(encode_batch([1] * row.per_batch, [_KEY] * row.per_batch, [_VALUE] * row.per_batch))
    if row.magic != MAGIC:
        batch = bytes(convert(batch, parse_header(batch), row.magic)[0].data)
    host, _, port = brokers.address.rpartition(":")
    async with brokers.connect() as client:
        configs = {"flush.policy": "os", "retention.ms": "-1"}
        await client.admin.create_topics({_TOPIC: {"num_partitions": 1, "configs": configs}})
        [state] = await client.admin.describe_partitions([_TOPIC])
        connection = await ClientConnection.open(host, int(port), client_id="bench", timeout=30)
        async with aclosing(connection), client.producer(transactional_id=_TOPIC) as producer:
            for _ in range(requests):
                if row.transactions:
                    async with producer.transaction():
                        await producer.send(_TOPIC, _VALUE, key=_KEY)
                last = await produce_batch(connection, state.topic_id, batch * (_RECORDS_PER_REQUEST // row.per_batch))
    offsets = [range(last + _RECORDS_PER_REQUEST)]
    return Replay(
        row.protocol, True, brokers.address, brokers.kafka_address, _TOPIC, state.topic_id, 1, offsets, 600, (MAGIC,)
    )


async def _seconds_per_record(brokers: FlyqCluster, replay: Replay, records: int) -> float:
    [pid] = brokers.pids
    before = cpu_seconds(pid)
    if (read := (await read_all(replay)).records) != records:
        raise CannotCompare(f"{read} records were read instead of {records}")
    return (cpu_seconds(pid) - before) / records


async def measure(row: Row, records: int, base: Options, head: Options) -> PairedRun:
    """Let both versions serve the same log in turn, on one core."""
    requests = max(records // _RECORDS_PER_REQUEST, 1)
    records = requests * (_RECORDS_PER_REQUEST + row.transactions)
    base, head = (options._replace(kafka_listener=True) for options in (base, head))
    async with running_cluster(base) as first, running_cluster(head) as second:
        base_log, head_log = await asyncio.gather(_fill(first, row, requests), _fill(second, row, requests))
        use_one_core(first.pids + second.pids)
        base_costs, head_costs = [], []
        for _ in range(_PASSES):
            base_costs.append(await _seconds_per_record(first, base_log, records))
            head_costs.append(await _seconds_per_record(second, head_log, records))
        await asyncio.gather(first.kill(), second.kill())
    return PairedRun(median(base_costs), median(head_costs), median(map(truediv, head_costs, base_costs)))


def main(argv: Sequence[str]) -> int:
    parser = comparison_parser("bench.small_reads", "the CPU time to serve single-record batches", ROWS)
    parser.add_argument("--records", type=positive(int), default=100_000, help="records in the log  [100000]")
    args = parser.parse_args(argv)
    return print_comparison(
        "bench.small_reads", args, "1 record", lambda name, base, head: measure(ROWS[name], args.records, base, head)
    )


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # stop the brokers, as on Ctrl-C
    sys.exit(main(sys.argv[1:]))
