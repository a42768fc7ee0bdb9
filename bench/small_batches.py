"""The CPU time of work on single-record batches, for two versions: `python -m bench.small_batches BASE [HEAD]`.

Both versions get the same records, from idempotent producers in random order, and work at the same time on one core.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import signal
import sys
import tempfile
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, aclosing
from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple

from bench.flyq_cluster import FlyqCluster, broker_python, running_cluster
from bench.headline.command import positive
from bench.indexing import indexed_records
from bench.lockstep import comparison_parser, print_comparison, use_one_core
from bench.options import Options
from bench.process import Child, cpu_seconds
from bench.significance import PairedRun
from bench.source_tree import CannotCompare
from flyq import Client, TopicPartition
from flyq.kafka.tables.produce import InitProducerIdRequest
from flyq.model.messages.core import ProducePartition, ProduceRequest, ProduceResponse
from flyq.net.client import ClientConnection
from flyq.protocol import apis
from flyq.records.header import MAGIC_KAFKA, NO_PRODUCER, stamp, stamp_producer
from tests.support.kafka.listener import raw_client
from tests.support.kafka.requests import batch

_TOPIC = "small"
_BATCHES_PER_REQUEST = 500
_TIMEOUT_SECONDS = 600.0

# Starting a whole broker would cost more than the recovery.
_RECOVER = """
import os, shutil, sys, time
from flyq.host.clock import SystemClock
from flyq.host.os_filesystem import OsFileSystem
from flyq.model.topic_config import TopicConfig
from flyq.storage.files.identity import PartitionIdentity
from flyq.storage.files.log_types import RecoveryPoint
from flyq.storage.log.log import Log

segment, directory = sys.argv[1], f"{sys.argv[1]}-{os.getpid()}"
arguments = OsFileSystem(), directory, PartitionIdentity("bench", 1, "small", 0), TopicConfig(), SystemClock()
log = Log.create(*arguments)
log.begin_epoch(0)
log.close(False)
shutil.copy(segment, f"{directory}/{0:020d}.log")
before = time.process_time()
log = Log.open(*arguments, recovery=RecoveryPoint())
print("cost", (time.process_time() - before) / log.log_end_offset)
"""


def _batches(records: int, producers: Sequence[int]) -> Iterator[bytearray]:
    """Yield Kafka batches with a key of 21 bytes and a value of 100."""
    rng, sent, key = random.Random(1), Counter[int](), b"k" * 21
    template = bytearray(batch(bytes(100), key=key))
    for offset in range(records):
        data = template.replace(key, b"customer-%012d" % rng.randrange(records))
        stamp(data, 0, offset, 0)
        if producers:
            producer = rng.choice(producers)
            stamp_producer(data, producer, 0, sent[producer])
            sent[producer] += 1
        else:
            stamp_producer(data, NO_PRODUCER, -1, -1)
        yield data


async def _fill(brokers: FlyqCluster, client: Client, records: int, producers: int) -> None:
    configs = {"flush.policy": "os", "retention.ms": "-1"}
    await client.admin.create_topics({_TOPIC: {"num_partitions": 1, "replication_factor": 1, "configs": configs}})
    await client.admin.list_offsets({TopicPartition(_TOPIC, 0): "latest"})  # waits for the leader
    [state] = await client.admin.describe_partitions([_TOPIC])
    async with raw_client(brokers.kafka_address.split(",")[state.leader - 1]) as connection:
        ids = [(await connection.call(InitProducerIdRequest())).producer_id for _ in range(producers)]
    # Unlike Kafka's protocol, FlyQ's accepts many batches for a partition in one request.
    host, _, port = brokers.addresses[state.leader].rpartition(":")
    async with aclosing(await ClientConnection.open(host, int(port), client_id="bench", timeout=30)) as native:
        batches = _batches(records, ids)
        while data := b"".join(islice(batches, _BATCHES_PER_REQUEST)):
            request = ProduceRequest([ProducePartition(state.topic_id, 0, len(data))], format=MAGIC_KAFKA)
            response, _ = await native.start_call(apis.PRODUCE, request, [data])
            assert isinstance(response, ProduceResponse)
            if response.partitions[0].error:
                raise CannotCompare(f"a write failed: {response.partitions[0].message}")


async def _catch_up(client: Client, directory: Path, records: int) -> None:
    await client.admin.reassign_partitions(await client.admin.plan_reassignments([_TOPIC], replication_factor=2))
    await client.admin.wait_for_reassignments()


async def _back_up(client: Client, directory: Path, records: int) -> None:
    await client.admin.create_backup(directory / "backup")


async def _restore(client: Client, directory: Path, records: int) -> None:
    await client.admin.restore_backup(directory / "backup", [_TOPIC], rename={_TOPIC: "restored"})


async def _index(client: Client, directory: Path, records: int) -> None:
    await client.admin.alter_topics({_TOPIC: {"set": {"index.secondary": "key"}}})
    if (indexed := await indexed_records(client, _TOPIC)) != records:
        raise CannotCompare(f"only {indexed} of {records} records were indexed")


async def _work(client: Client, directory: Path, records: int) -> None:
    remaining, done = set(range(records)), asyncio.Event()

    async def handle(record: Any) -> None:
        remaining.discard(record.offset)
        if not remaining:
            done.set()

    async with client.worker(_TOPIC, group_id=_TOPIC) as worker, asyncio.TaskGroup() as tasks:
        running = tasks.create_task(worker.run(handle, concurrency=100, dead_letter_topic=None))
        await done.wait()
        running.cancel()


_Step = Callable[[Client, Path, int], Awaitable[None]]


class Row(NamedTuple):
    """`timed` is None for the recovery of a log, which needs no broker."""

    records: int
    timed: _Step | None = None
    prepare: _Step | None = None
    nodes: int = 1


ROWS = {
    "restart": Row(300_000),
    "catch-up": Row(300_000, _catch_up, nodes=3),
    "backup": Row(300_000, _back_up),
    "restore": Row(200_000, _restore, _back_up),
    "queue": Row(30_000, _work),
    "indexing": Row(100_000, _index),
}


async def _recovery_costs(row: Row, producers: int, versions: Sequence[Options]) -> list[float]:
    async with AsyncExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=versions[0].directory)))
        with (directory / "segment").open("wb") as segment:
            segment.writelines(_batches(row.records, range(producers)))
        children = []
        for python, environment in map(broker_python, versions):
            command = (*python, "-c", _RECOVER, segment.name)
            children.append(child := await Child.start(*command, log=directory / "log", environment=environment))
            stack.push_async_callback(child.wait)
            use_one_core([child.pid])
        return [float(await child.read_line("cost", _TIMEOUT_SECONDS)) for child in children]


async def _broker_costs(row: Row, producers: int, versions: Sequence[Options]) -> list[float]:
    async def cost(brokers: FlyqCluster, client: Client) -> float:
        assert row.timed is not None
        use_one_core(brokers.pids)
        before = sum(map(cpu_seconds, brokers.pids))
        await asyncio.wait_for(row.timed(client, brokers.directory, row.records), _TIMEOUT_SECONDS)
        return (sum(map(cpu_seconds, brokers.pids)) - before) / row.records

    async with AsyncExitStack() as stack:
        filled = []
        for version in versions:
            options = version._replace(nodes=row.nodes, kafka_listener=True)
            brokers = await stack.enter_async_context(running_cluster(options))
            stack.push_async_callback(brokers.kill)  # a controlled shutdown would take longer than the run
            client = await stack.enter_async_context(brokers.connect())
            await _fill(brokers, client, row.records, producers)
            if row.prepare is not None:
                await row.prepare(client, brokers.directory, row.records)
            filled.append((brokers, client))
        return await asyncio.gather(*(cost(*each) for each in filled))


def parse_arguments(argv: Sequence[str]) -> argparse.Namespace:
    parser = comparison_parser("bench.small_batches", "the CPU time of work on single-record batches", ROWS)
    parser.add_argument("--scale", type=positive(float), default=1.0, help="a factor for the number of records  [1]")
    parser.add_argument("--producers", type=int, default=100, help="idempotent producers; 0 for none  [100]")
    return parser.parse_args(argv)


def main(argv: Sequence[str]) -> int:
    args = parse_arguments(argv)

    async def measure(name: str, base: Options, head: Options) -> PairedRun:
        row = ROWS[name]._replace(records=max(int(ROWS[name].records * args.scale), 1))
        costs = await (_broker_costs if row.timed else _recovery_costs)(row, args.producers, (base, head))
        return PairedRun(costs[0], costs[1], costs[1] / costs[0])

    return print_comparison("bench.small_batches", args, "1 record", measure)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # stop the brokers, as on Ctrl-C
    sys.exit(main(sys.argv[1:]))
