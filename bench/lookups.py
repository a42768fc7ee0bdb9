"""Compare finding one record in a large log by secondary index and by full scan.

    python -m bench.lookups --gib 0.25
    python -m bench.lookups --gib 10 --directory /var/tmp

One broker hosts a topic with 6 partitions and unique keys, indexed by key. Once the log is filled and fully indexed,
keys are looked up sequentially, after a warm-up. The full scan is a consumer that compares every key. Slow results do
not fail the run. Needs 10% more disk space than the log, and deletes the data afterwards.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import sys
import tempfile
import time
from pathlib import Path

from bench.flyq_server import FlyqServer
from bench.payload import value_lists
from bench.stats import percentile
from flyq.cli.common.runtime import loop_factory
from flyq.client.api import Client, connect
from flyq.model.errors import FlyqError
from flyq.model.messages.index import OFFSETS_AND_TIMES, IndexInfo

TOPIC = "orders"
RECORDS = 1_000
"""Of one call."""
CONCURRENCY = 4
WARM_UP = 50


def key_of(number: int) -> bytes:
    """The key of a record: keys do not come in order."""
    return b"order-%016x" % (number * 0x9E3779B97F4A7C15 % 2**64)


async def fill(client: Client, size: int, value: int) -> int:
    """Put `size` bytes of records into the topic. Returns how many."""
    lists, count = value_lists(value, RECORDS), -(-size // (value * RECORDS)) * RECORDS
    starts = iter(range(0, count, RECORDS))

    async def work() -> None:
        for start in starts:
            values = lists[start // RECORDS % len(lists)]
            pairs = [(key_of(start + n), one) for n, one in enumerate(values)]
            results = await producer.send_many(TOPIC, pairs)
            if isinstance(results[-1], FlyqError):
                raise results[-1]

    async with client.producer(acks="all") as producer, asyncio.TaskGroup() as group:
        for _ in range(CONCURRENCY):
            group.create_task(work())
    return count


async def indexed(client: Client) -> list[IndexInfo]:
    """The index of each partition, once nothing is missing."""
    while True:
        found = await client.admin.describe_indexes(await client.admin.describe_partitions([TOPIC]))
        secondary = [each.index for each in found if each.index.kind != OFFSETS_AND_TIMES]
        if not any(index.gap_count for index in secondary):
            return secondary
        await asyncio.sleep(1)


async def look_up(client: Client, count: int, samples: int) -> list[float]:
    """Seconds of each look-up, sorted."""
    rng, took = random.Random(2), []
    for _ in range(WARM_UP + samples):
        key = key_of(rng.randrange(count))
        began = time.perf_counter()
        found = [record async for record in client.lookup(TOPIC, "key", key)]
        took.append(time.perf_counter() - began)
        if [record.key for record in found] != [key]:
            raise RuntimeError(f"{len(found)} records were found for the key {key!r}, which one has")
    return sorted(took[WARM_UP:])


async def scan(client: Client, count: int) -> float:
    """Seconds for reading everything, comparing keys."""
    wanted, left, hits, began = key_of(count // 2), count, 0, time.perf_counter()
    async with client.consumer(TOPIC, auto_offset_reset="earliest") as consumer:
        async for batch in consumer.batches(max_records=10_000):
            hits += sum(record.key == wanted for record in batch.records)
            left -= len(batch.records)
            if left <= 0:
                break
    if hits != 1:
        raise RuntimeError(f"a scan found {hits} records of a key that one has")
    return time.perf_counter() - began


async def measure(options: argparse.Namespace) -> None:
    def say(text: str) -> None:
        print(text, file=sys.stderr, flush=True)

    with tempfile.TemporaryDirectory(prefix="flyq-bench-", dir=options.directory) as directory:
        server = await FlyqServer.start(Path(directory) / "data")
        try:
            async with connect(server.address, client_id="bench") as client:
                topic = {"num_partitions": 6, "configs": {"index.secondary": "key"}}
                await client.admin.create_topics({TOPIC: topic})
                began = time.perf_counter()
                count = await fill(client, int(options.gib * 2**30), options.value)
                say(f"{count:,} records written after {time.perf_counter() - began:.0f} s")
                indexes = await indexed(client)
                say(f"indexed after {time.perf_counter() - began:.0f} s")
                took = await look_up(client, count, options.samples)
                whole = await scan(client, count)
            memory = server.memory_mib()
        except BaseException:
            await server.kill()
            raise
        await server.stop()
    size, files = sum(index.log_size for index in indexes), sum(index.files for index in indexes)
    filed, held = sum(index.size for index in indexes), sum(index.memory for index in indexes)
    p50, p99 = (percentile(took, share) for share in (0.5, 0.99))
    print(f"log              {size / 2**30:.2f} GiB, {count:,} records")
    print(
        f"index            {filed / count:.1f} bytes a record in {files} files, {filed / size:.1%} of the log; ", end=""
    )
    print(f"{held / 2**20:.1f} MiB in memory")
    print(f"look-up          p50 {p50 * 1000:.1f} ms, p99 {p99 * 1000:.1f} ms ({len(took)} keys)")
    print(f"full scan        {whole:.1f} s; a look-up takes {p50 / whole:.3%} of it, p99 {p99 / whole:.3%}")
    print(f"broker           {memory:.0f} MiB resident")


def main() -> None:
    parser = argparse.ArgumentParser(description="Measure secondary index lookups in a large log.")
    parser.add_argument("--gib", type=float, default=0.25, help="log size in GiB")
    parser.add_argument("--value", type=int, default=1_000, help="value size in bytes")
    parser.add_argument("--samples", type=int, default=1_000, help="number of keys to look up")
    parser.add_argument("--directory", help="parent of the temporary data directory")
    with asyncio.Runner(loop_factory=loop_factory()) as runner:
        runner.run(measure(parser.parse_args()))


if __name__ == "__main__":
    main()
