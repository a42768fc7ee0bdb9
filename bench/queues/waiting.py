"""Measures what jobs with a long wait cost their partition's other jobs and its broker:

    python -m bench.queues.waiting

Prints a Markdown table. Exits with 1 if a target is missed, and fails if a job is lost, repeated or early.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import multiprocessing
import random
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from statistics import median
from typing import Any

import flyq
from bench.process import cpu_seconds, memory_mib
from flyq.testing.cluster import LocalCluster

_HEALTHY, _FAILING = b"h" * 200, b"f" * 200
_ROUNDS = 5
_PROBE_SECONDS = 0.01
_STUCK_SECONDS = 120


def _probe(address: str, longest: Any) -> None:
    with closing(HTTPConnection(address)) as connection:
        while True:
            began = time.perf_counter()
            connection.request("GET", "/healthz")
            connection.getresponse().read()
            longest.value = max(longest.value, time.perf_counter() - began)
            time.sleep(_PROBE_SECONDS)


@contextmanager
def _probing(address: str, results: list[float]) -> Iterator[None]:
    """Append the slowest response to another process's requests, which wait while the event loop is blocked."""
    context = multiprocessing.get_context("spawn")
    longest = context.RawValue("d", 0)
    process = context.Process(target=_probe, args=(address, longest))
    process.start()
    try:
        while not longest.value and process.is_alive():
            time.sleep(_PROBE_SECONDS)
        yield
        if not process.is_alive():
            raise RuntimeError("the probe failed")
        results.append(longest.value)
    finally:
        process.kill()
        process.join()


class Workload:
    """Each failing job asks for one retry, at a random time in the last fifth of `seconds`."""

    def __init__(self, client: flyq.Client, batch: int, seconds: float) -> None:
        self._client, self._batch, self._seconds = client, batch, seconds
        self._began, self._rng = time.time(), random.Random(1)
        self._calls, self._last_call = 0, 0.0
        self.due: dict[int, float] = {}
        self.lateness: list[float] = []

    async def _handle(self, record: flyq.ConsumerRecord[Any, Any]) -> None:
        self._calls, self._last_call = self._calls + 1, time.perf_counter()
        if record.value != _FAILING:
            return
        if record.offset not in self.due:
            self.due[record.offset] = self._began + self._seconds * self._rng.uniform(0.8, 1)
            raise flyq.RetryAfter(max(0, self.due[record.offset] - time.time()))
        self.lateness.append(time.time() - self.due.pop(record.offset))

    async def run(self, topic: str, values: list[bytes]) -> float:
        """Send jobs, and return how many a worker then starts per second."""
        async with self._client.producer() as producer:
            for start in range(0, len(values), self._batch):
                if error := (await producer.send_many(topic, values[start : start + self._batch])).first_error:
                    raise error
        self._calls = 0
        return len(values) / await self.work(topic, lambda: self._calls >= len(values))

    async def work(self, topic: str, is_done: Callable[[], bool]) -> float:
        async with (
            asyncio.timeout(self._seconds + _STUCK_SECONDS),
            self._client.worker(topic, group_id=topic) as worker,
        ):
            began = time.perf_counter()
            running = asyncio.create_task(worker.run(self._handle, concurrency=64, dead_letter_topic=None))
            while not (is_done() or running.done()):
                await asyncio.wait([running], timeout=0.02)
        await running
        return self._last_call - began


async def measure(directory: str, jobs: int, batch: int, seconds: float) -> bool:
    """Print the figures, and return whether they meet their targets."""
    slowest: list[float] = []
    async with LocalCluster(directory, 1) as cluster, cluster.connect("bench") as client:
        rates: dict[str, list[float]] = {"usual": [], "waiting": []}
        await client.admin.create_topics({topic: {"num_partitions": 1} for topic in rates})
        load = Workload(client, batch, seconds)
        await load.run("usual", [_HEALTHY] * 2 * jobs)  # fills the broker's caches
        memory = memory_mib(cluster.pid(1))
        with _probing(cluster.bootstrap, slowest):
            await load.run("waiting", [_HEALTHY, _FAILING] * jobs)
            for topic in [*rates] * _ROUNDS:
                rates[topic].append(await load.run(topic, [_HEALTHY] * jobs))
        memory = memory_mib(cluster.pid(1), "VmHWM") - memory
        if load.lateness:
            raise RuntimeError("jobs became due while the rates were measured; raise --seconds")
        await cluster.kill(1)
        await cluster.restart(1)
        with _probing(cluster.bootstrap, slowest):
            await asyncio.sleep(min(load.due.values()) - time.time() - 2)
            cpu = cpu_seconds(cluster.pid(1))
            await load.work("waiting", lambda: len(load.lateness) >= jobs)
            cpu = cpu_seconds(cluster.pid(1)) - cpu
    if load.due or len(load.lateness) != jobs or min(load.lateness) < -0.002:  # delays are whole milliseconds
        raise RuntimeError("a job was lost, repeated or early")
    usual, waiting = map(median, rates.values())
    print(f"""| With {jobs:,} jobs waiting | Measured | Target |
|---|---:|---:|
| Rate of healthy jobs | {waiting / usual:.0%} ({waiting:,.0f}/s of {usual:,.0f}/s) | 80% or more |
| Growth of the broker's memory, at its peak | {memory:.0f} MiB | Under 50 MiB |
| Slowest response of the broker | {max(slowest) * 1000:.0f} ms | Under 100 ms |
| Broker CPU for each retry | {cpu / jobs * 1e6:.0f} µs | |
| Lateness of retries, median and highest | {median(load.lateness):.1f} s, {max(load.lateness):.1f} s | |""")
    return waiting >= 0.8 * usual and memory < 50 and max(slowest) < 0.1


def main() -> int:
    parser = argparse.ArgumentParser(description="The cost of jobs with a long wait")
    parser.add_argument("--jobs", type=int, default=100_000, help="jobs that wait")
    parser.add_argument("--batch", type=int, default=4_000, help="records sent together")
    parser.add_argument("--seconds", type=float, default=90, help="time until the last job is due")
    options = parser.parse_args()
    logging.getLogger("flyq").setLevel(logging.ERROR)
    with tempfile.TemporaryDirectory() as directory:
        return 0 if asyncio.run(measure(directory, options.jobs, options.batch, options.seconds)) else 1


if __name__ == "__main__":
    sys.exit(main())
