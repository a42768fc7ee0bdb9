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
from itertools import count
from statistics import median
from typing import Any

import flyq
from bench.process import cpu_seconds, memory_mib
from flyq.model.messages import share as sh
from flyq.model.messages.core import PartitionRef
from flyq.model.messages.group import JOIN, LEAVE
from flyq.net.client import ClientConnection
from flyq.protocol import apis
from flyq.testing.cluster import LocalCluster

_HEALTHY, _FAILING = b"h" * 200, b"f" * 200
_ROUNDS = 9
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
    """Each failing job is retried once, at a random time in the last fifth of `seconds`."""

    def __init__(self, client: flyq.Client, batch: int, seconds: float) -> None:
        self._client, self._batch, self._seconds = client, batch, seconds
        self._began, self._rng = time.time(), random.Random(1)
        self._calls, self._last_call = 0, 0.0
        self.due: dict[int, float] = {}
        self.lateness: list[float] = []

    async def _handle(self, record: flyq.ConsumerRecord[Any, Any]) -> None:
        self._calls, self._last_call = self._calls + 1, time.perf_counter()
        if record.value == _FAILING:
            self.lateness.append(time.time() - self.due.pop(record.offset))

    async def _send(self, topic: str, values: list[bytes]) -> None:
        async with self._client.producer() as producer:
            for start in range(0, len(values), self._batch):
                if error := (await producer.send_many(topic, values[start : start + self._batch])).first_error:
                    raise error

    async def postpone(self, address: str, topic: str, jobs: int) -> None:
        """Release every second job of a new topic. A worker takes longer, because it sends each failure at once."""
        await self._send(topic, [_HEALTHY, _FAILING] * jobs)
        (host, port), group, member = address.rsplit(":", 1), topic.encode(), b"bench"
        with closing(await ClientConnection.open(host, int(port))) as connection:
            call, numbers, epoch = connection.start_call, count(1), JOIN
            while len(self.due) < jobs:
                heartbeat = sh.ShareHeartbeatRequest(group, member, epoch, next(numbers), topics=[topic])
                joined, _ = await call(apis.SHARE_HEARTBEAT, heartbeat)
                if epoch == JOIN:
                    epoch, [key] = joined.epoch, joined.assigned or []
                found, _ = await call(
                    apis.SHARE_FETCH, sh.ShareFetchRequest(group, member, [PartitionRef(*key)], 1_000)
                )
                locks = [lock for result in found.partitions for lock in result.acquired]
                outcomes = [self._outcome(n, lock.token) for lock in locks for n in range(lock.first, lock.last + 1)]
                items = [sh.AcknowledgedPartition(*key, outcomes)]
                await call(apis.SHARE_ACKNOWLEDGE, sh.ShareAcknowledgeRequest(group, items, True))
            await call(apis.SHARE_HEARTBEAT, sh.ShareHeartbeatRequest(group, member, LEAVE, next(numbers)))

    def _outcome(self, offset: int, token: int) -> sh.Acknowledgement:
        if offset % 2 == 0:
            return sh.Acknowledgement(offset, offset, sh.ACCEPT, token)
        due = self.due[offset] = self._began + self._seconds * self._rng.uniform(0.8, 1)
        return sh.Acknowledgement(offset, offset, sh.RELEASE, token, max(0, round((due - time.time()) * 1000)))

    async def run(self, topic: str, values: list[bytes]) -> float:
        """Send jobs, and return how many a worker then starts per second."""
        await self._send(topic, values)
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
            await load.postpone(cluster.bootstrap, "waiting", jobs)
            for topic in [*rates] * _ROUNDS:
                rates[topic].append(await load.run(topic, [_HEALTHY] * (jobs // 2)))
        memory = memory_mib(cluster.pid(1), "VmHWM") - memory
        print(f"jobs per second: {rates}", file=sys.stderr)
        if load.lateness:
            raise RuntimeError("jobs became due while the rates were measured; raise --seconds")
        await cluster.kill(1)
        await cluster.launch(1)
        await cluster.wait_in_sync("waiting")
        with _probing(cluster.bootstrap, slowest):
            await asyncio.sleep(min(load.due.values()) - time.time() - 2)
            cpu = cpu_seconds(cluster.pid(1))
            await load.work("waiting", lambda: len(load.lateness) >= jobs)
            cpu = cpu_seconds(cluster.pid(1)) - cpu
    if load.due or len(load.lateness) != jobs or min(load.lateness) < -0.002:  # delays are whole milliseconds
        raise RuntimeError("a job was lost, repeated or early")
    # Neighbouring runs are compared, because the machine's speed drifts.
    ratios = sorted(waiting / usual for usual, waiting in zip(*rates.values(), strict=True))
    print(f"""| With {jobs:,} jobs waiting | Measured | Target |
|---|---:|---:|
| Rate of healthy jobs | {median(ratios):.0%} ({ratios[0]:.0%} to {ratios[-1]:.0%}) | 80% or more |
| Growth of the broker's memory, at its peak | {memory:.0f} MiB | Under 50 MiB |
| Slowest response of the broker | {max(slowest) * 1000:.0f} ms | Under 100 ms |
| Broker CPU for each retry | {cpu / jobs * 1e6:.0f} µs | |
| Lateness of retries, median and highest | {median(load.lateness):.1f} s, {max(load.lateness):.1f} s | |""")
    return median(ratios) >= 0.8 and memory < 50 and max(slowest) < 0.1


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
