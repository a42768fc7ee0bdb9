"""A table's load rate, lookups, delay and memory, against a dict: `python -m bench.live_table`."""

from __future__ import annotations

import argparse
import asyncio
import multiprocessing
import os
import random
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Mapping
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from statistics import median
from typing import Any, TypeVar

import confluent_kafka

import flyq
from bench.flyq_cluster import FlyqCluster, running_cluster
from bench.headline.command import positive
from bench.options import Options
from bench.process import memory_mib
from bench.table import format_number, text_table
from flyq.model.limits import MIB

T = TypeVar("T")

HEADER = ("Row", "Table", "Dict", "Ratio", "Target")
_TOPIC, _PARTITIONS, _VALUE_BYTES = "prices", 6, 100
_LOOKUPS, _WRITES = 200_000, 200


def key_of(number: int) -> bytes:
    return b"product-%08d" % number


def fill_topic(address: str, count: int) -> None:
    rng = random.Random(0)
    with flyq.sync.connect(address) as client, client.producer() as producer:
        client.admin.create_topics({_TOPIC: {"num_partitions": _PARTITIONS, "configs": {"cleanup.policy": "compact"}}})
        for start in range(0, count, 10_000):
            numbers = range(start, min(count, start + 10_000))
            producer.send_many(_TOPIC, [(key_of(number), rng.randbytes(_VALUE_BYTES)) for number in numbers])


def load_table(address: str, count: int) -> tuple[float, float]:
    """Return the seconds of a load, and the MiB by which it has enlarged the process, including the fetch buffers."""
    with flyq.sync.connect(address) as client:
        before, began = memory_mib(os.getpid()), time.perf_counter()
        with client.table(_TOPIC) as table:
            seconds = time.perf_counter() - began
            _check(len(table) == count)
            return seconds, memory_mib(os.getpid()) - before


def load_dict(kafka_address: str, count: int) -> tuple[float, float]:
    """Return the seconds of a load with confluent-kafka, and the MiB of only the dict, its keys and its values."""
    settings = {"bootstrap.servers": kafka_address, "group.id": "unused", "enable.auto.commit": False}
    consumer = confluent_kafka.Consumer({**settings, "fetch.queue.backoff.ms": 10})  # its default waits a second
    consumer.list_topics(_TOPIC)
    values: dict[Any, Any] = {}
    began = time.perf_counter()
    consumer.assign([confluent_kafka.TopicPartition(_TOPIC, number, 0) for number in range(_PARTITIONS)])
    while len(values) < count:
        for message in consumer.consume(min(10_000, count - len(values)), 1):
            if (value := message.value()) is None:
                values.pop(message.key(), None)
            else:
                values[message.key()] = value
    seconds = time.perf_counter() - began
    consumer.close()
    objects = sum(-(-sys.getsizeof(each) // 16) * 16 for item in values.items() for each in item)
    return seconds, (sys.getsizeof(values) + objects) / MIB


def lookup_ns(mapping: Mapping[bytes, bytes], keys: list[bytes]) -> float:
    began = time.thread_time_ns()
    for key in keys:
        mapping[key]
    return (time.thread_time_ns() - began) / len(keys)


async def lookups_and_delay(address: str, count: int, turns: int) -> list[tuple[str, ...]]:
    rng, rows = random.Random(0), []
    async with flyq.connect(address) as reader, flyq.connect(address) as writer, reader.table(_TOPIC) as table:
        plain, producer, delays = table.snapshot(), writer.producer(), []
        for name, among in (("Lookup of any key, ns", count), ("Lookup among 100 keys, ns", min(100, count))):
            chosen = [key_of(rng.randrange(among)) for _ in range(min(_LOOKUPS, 10 * count))]
            rows.append(
                _row(name, [(lookup_ns(table, chosen), lookup_ns(plain, chosen)) for _ in range(turns)], "<= 3")
            )
        for number in range(min(_WRITES, count)):
            await asyncio.sleep(0.005)
            written = await producer.send_and_wait(_TOPIC, b"new", key=key_of(number))
            began = time.perf_counter()
            await table.wait_for(written)
            _check(table[key_of(number)] == b"new")
            delays.append((time.perf_counter() - began) * 1000)
    return [*rows, ("From acknowledgement to lookup, ms", format_number(median(delays)), "", "", "<= 2 ms")]


def _check(is_right: bool) -> None:
    if not is_right:
        raise SystemExit("the table has wrong contents")


def _row(name: str, turns: list[tuple[float, float]], target: str) -> tuple[str, ...]:
    table, plain = (format_number(median(column)) for column in zip(*turns, strict=True))
    return name, table, plain, format_number(median(a / b for a, b in turns)), target


def _in_new_process(function: Callable[[str, int], T], address: str, count: int) -> T:
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        return pool.submit(function, address, count).result()


def _measure(cluster: FlyqCluster, count: int, turns: int) -> list[tuple[str, ...]]:
    fill_topic(cluster.address, count)
    loads = [
        (_in_new_process(load_table, cluster.address, count), _in_new_process(load_dict, cluster.kafka_address, count))
        for _ in range(turns)
    ]
    return [
        _row("Load, keys per second", [(count / ours[0], count / theirs[0]) for ours, theirs in loads], ">= 2"),
        *asyncio.run(lookups_and_delay(cluster.address, count, turns)),
        _row("Memory, MiB", [(ours[1], theirs[1]) for ours, theirs in loads], "<= 1.2"),
    ]


async def measure(directory: Path, count: int, turns: int) -> list[tuple[str, ...]]:
    async with running_cluster(Options(directory, kafka_listener=True)) as cluster:
        return await asyncio.to_thread(_measure, cluster, count, turns)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=positive(int), default=1_000_000, help="keys in the topic  [1000000]")
    parser.add_argument("--turns", type=positive(int), default=5, help="turns of the table and of the dict  [5]")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # stop the broker, as on Ctrl-C
    with tempfile.TemporaryDirectory(prefix="flyq-bench-") as directory:
        rows = asyncio.run(measure(Path(directory), options.keys, options.turns))
    print(text_table(HEADER, rows, right_aligned={1, 2, 3, 4}))


if __name__ == "__main__":
    main()
