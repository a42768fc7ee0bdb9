"""Measures the rows of the queue benchmark."""

from __future__ import annotations

import asyncio
import os
import sys
import time
from collections.abc import Callable, Sequence
from typing import Any

import msgspec

from bench.flyq_cluster import FlyqCluster
from bench.headline.brokers import Brokers, temporary_topic
from bench.headline.latency import background
from bench.headline.meter import Job, Sample
from bench.headline.plan import Row
from bench.headline.runner import Runner, alternate_workloads
from bench.options import Options
from bench.process import Child, cpu_seconds
from bench.queues.plan import KAFKA_BACKLOG, PACED_RATE
from bench.queues.pools import measure_pool
from bench.queues.progress import payloads
from bench.queues.valkey import CELERY, running_valkey
from bench.stats import latency_ms
from bench.systems.kafka import Kafka
from bench.systems.programs import need_python_package
from bench.systems.system import System

_CLIENT_SECONDS = 90
"""The time after which a client counts as hung."""
_JOBS_PER_SECOND = {
    "async": 100_000,
    "sync": 50_000,
    "confluent": 500_000,
    "isolate": 20_000,
    "tasks": 5_000,
    "celery": 2_000,
}
"""The size of the backlog for each second of a run."""
_WARM_UP_RUNS = 3


async def measure(
    rows: Sequence[Row], options: Options, deadline: float, report: Callable[[Row, Sample | str], None]
) -> None:
    await alternate_workloads(QueueRunner, rows, options, deadline, report)


class QuickKafka(Kafka):
    """Kafka that lets share consumers join quickly."""

    def configure(self, node: int, properties: dict[str, object]) -> None:
        """Shorten the wait for the first assignment, which is not timed."""
        properties["group.share.min.heartbeat.interval.ms"] = 500


class QueueRunner(Runner):
    """Uses the main benchmark's brokers, failure handling and memory measurement."""

    def _time_limit(self, source: Row, rows: int) -> float:
        return 3 * (self._options.seconds + _CLIENT_SECONDS)

    def _system_type(self, system: str) -> type[System]:
        return QuickKafka

    async def _warm_up(self, kafka: System) -> None:
        for _ in range(0 if self._options.smoke else _WARM_UP_RUNS):
            await self._drain(KAFKA_BACKLOG, kafka, 4)

    async def measure_once(self, row: Row) -> Sample:
        if row.action == "start":
            return await self._measure_startup(row)
        if row.client == "celery":
            need_python_package(CELERY)
            async with running_valkey(self._options.directory) as (address, pid):
                return await self._run_client(row, address, "jobs", [pid], self._options.seconds)
        brokers = await self._brokers(row.system)
        if row.action != "paced":
            return await self._drain(row, brokers, self._options.seconds)
        assert isinstance(brokers, FlyqCluster)
        async with temporary_topic(brokers, row.setup) as topic:
            await self._wait_until_idle()
            return await _start_delays(brokers, topic.name, row.setup.partitions, self._options.seconds)

    async def _drain(self, row: Row, brokers: Brokers, seconds: float) -> Sample:
        if isinstance(brokers, System):
            address = ",".join(brokers.addresses)
        else:
            address = brokers.kafka_address if row.client == "confluent" else brokers.address
        async with temporary_topic(brokers, row.setup) as topic:
            return await self._run_client(row, address, topic.name, brokers.pids, seconds)

    async def _run_client(self, row: Row, address: str, topic: str, pids: list[int], seconds: float) -> Sample:
        await self._wait_until_idle()
        backlog = int(_JOBS_PER_SECOND[row.client] * seconds) + 2
        job = Job(row.action, row.client, address, topic, row.setup.partitions, row.setup.shape, seconds, backlog, pids)
        if row.action in ("pool", "django"):
            return await measure_pool(job, self._options.directory)
        command = sys.executable, "-m", "bench.queues.worker", msgspec.json.encode(job).decode()
        # Celery's variables would override the broker's address.
        environment = {name: value for name, value in os.environ.items() if not name.startswith("CELERY_")}
        child = await Child.start(*command, log=self._options.directory / f"{topic}.log", environment=environment)
        try:
            return msgspec.json.decode(await child.read_line("sample", seconds + _CLIENT_SECONDS), type=Sample)
        finally:
            await child.kill()


async def _start_delays(brokers: FlyqCluster, topic: str, partitions: int, seconds: float) -> Sample:
    """Measure the time from each write's acknowledgement to its handler. A handler that comes first counts as 0."""
    values = list(payloads(partitions + max(int(seconds * PACED_RATE), 1)))
    started = {value: asyncio.Future[float]() for value in values}

    async def handle(record: Any) -> None:
        started[record.value].set_result(time.perf_counter())

    async def delay(number: int, pause: float = 0) -> float:
        await asyncio.sleep(pause)
        await producer.send_and_wait(topic, values[number], partition=number % partitions)
        acknowledged = time.perf_counter()
        return max(await started[values[number]] - acknowledged, 0)

    async with (
        brokers.connect() as sending,
        sending.producer() as producer,
        brokers.connect() as working,
        working.worker(topic, group_id=topic) as worker,
        background(worker.run(handle, concurrency=64, dead_letter_topic=None)),
    ):
        await asyncio.gather(*map(delay, range(partitions)))
        before = sum(map(cpu_seconds, brokers.pids))
        delays = await asyncio.gather(*(delay(n, n / PACED_RATE) for n in range(partitions, len(values))))
        cpu = sum(map(cpu_seconds, brokers.pids)) - before
    return latency_ms(delays) | {"seconds": seconds, "broker_cpu": cpu / len(delays) * 1e6}
