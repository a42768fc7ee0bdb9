"""One run of each workload."""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack

from msgspec.structs import replace

from bench.fleet import secure
from bench.fleet.clients import (
    MAX_CLIENTS_PER_PROCESS,
    NATIVE,
    NATIVE_PROCESSES,
    Timed,
    profiling,
    ready_clients,
    run_clients,
)
from bench.fleet.job import Job
from bench.fleet.plan import SECURE
from bench.flyq_cluster import FlyqCluster
from bench.headline.brokers import Topic, temporary_topic
from bench.headline.meter import Sample, verify
from bench.headline.plan import Row
from bench.options import Options
from bench.process import CompilerClock, count_sockets, cpu_seconds, memory_mib, one_core_each
from bench.stats import latency_ms
from bench.systems.kafka import Kafka
from bench.systems.system import System

_INPUT = {"replay": (30_000, 10_000), "commit": (24_000, 16)}
"""The number and size of the records that a workload's topic starts with."""
_IDLE_RUN_FACTOR = 5
"""Idle rows run this much longer, so that they include the brokers' periodic work."""
_QUIET_RATE = 100
"""The records per second to a quiet topic, if its writes are fast enough for that."""
_BUSY_PRODUCERS = 100
"""Enough to keep their total rate while each write takes tens of milliseconds."""
_run_numbers = itertools.count(1)


def make_job(row: Row, topic: Topic, options: Options, role: str, clients: int = 1) -> Job:
    """Return a job that connects to the listener for the row's client, with new group IDs."""
    brokers = topic.brokers
    if isinstance(brokers, System):
        address = ",".join(brokers.secure_addresses if isinstance(brokers, secure.SecureKafka) else brokers.addresses)
    else:
        address = brokers.address if row.client == NATIVE else brokers.kafka_address
    group_prefix = f"bench-{next(_run_numbers)}-"
    job = Job(role, address, topic.name, row.setup.partitions, group_prefix, options.seconds, clients=clients)
    if row.setup.shape != SECURE:
        return job
    authority = str(brokers.directory / secure.AUTHORITY_FILE)
    return replace(job, authority=authority, user=secure.USER, password=secure.PASSWORD)


async def write_input(row: Row, topic: Topic, options: Options) -> None:
    """Write the records that all runs of a row need."""
    if (workload := row.action.partition("-")[0]) in _INPUT:
        records, size = _INPUT[workload]
        records //= 100 if options.smoke and workload == "replay" else 1
        job = replace(make_job(row, topic, options, "fill"), records=records, value_bytes=size)
        await run_clients(row.client, job, options.directory)
        verify(records, await topic.count_records())


async def measure_workload(row: Row, topic: Topic, options: Options) -> Sample:
    """Run a row's clients once. Raises `RuntimeError` if one fails or the topic's record count differs from theirs."""
    async with AsyncExitStack() as stack:
        if row.setup.pinned:
            stack.enter_context(one_core_each(topic.brokers.pids))
        if isinstance(topic.brokers, Kafka) and row.setup.durability == "fsync":
            await stack.enter_async_context(topic.brokers.flushing_all_topics())
        if row.action.startswith("quiet"):
            return await _measure_quiet_topic(row, topic, options)
        return await _measure_one_topic(row, topic, options)


async def _measure_one_topic(row: Row, topic: Topic, options: Options) -> Sample:
    role, clients, *rate = row.action.split("-")
    before = await topic.count_records()
    jobs = [job := make_job(row, topic, options, role, min(2, int(clients)) if options.smoke else int(clients))]
    if role == "replay":
        jobs = [replace(job, records=before, value_bytes=_INPUT[role][1])]
    elif role == "follow":
        job = replace(job, records=max(int(int(rate[0]) * options.seconds), 1), backlog=before + job.partitions)
        jobs = [job, replace(job, role="pace", clients=1)]
    elif rate:
        jobs = [replace(job, rate=int(rate[0]) / job.clients, reports_times=True)]
    timed = await _run_jobs(row, jobs, topic, options)
    verify(before + timed.outcome.written, await topic.count_records())
    return _sample(timed)


async def _measure_quiet_topic(row: Row, topic: Topic, options: Options) -> Sample:
    """Time one producer's writes to `topic`, while many others write to a second topic at the row's rate."""
    busy_rate = int(row.action.removeprefix("quiet-"))
    before = await topic.count_records()
    async with temporary_topic(topic.brokers, row.setup) as busy_topic:
        quiet = replace(make_job(row, topic, options, "produce"), rate=_QUIET_RATE, reports_times=True)
        busy = make_job(row, busy_topic, options, "produce", 2 if options.smoke else _BUSY_PRODUCERS)
        timed = await _run_jobs(row, [quiet, replace(busy, rate=busy_rate / busy.clients)], topic, options)
        verify(before + timed.outcome.written, await topic.count_records() + await busy_topic.count_records())
    return _sample(timed)


async def _run_jobs(row: Row, jobs: Sequence[Job], topic: Topic, options: Options) -> Timed:
    async with ready_clients(row.client, jobs, options.directory) as ready, profiling(options, topic.brokers.pids[0]):
        return await ready.run(topic.brokers.pids)


def _sample(timed: Timed) -> Sample:
    outcome = timed.outcome
    return (latency_ms(outcome.ages) if outcome.ages else {"rate": outcome.operations / outcome.seconds}) | {
        "broker_cpu": sum(timed.broker_cpu) / outcome.operations * 1e6,
        "client_cpu": timed.client_cpu / outcome.operations * 1e6,
        "compiling": timed.compiler_cpu / sum(timed.broker_cpu),
        "compiler_cores": timed.compiler_cpu / timed.seconds,
        "core_share": 100 * max(timed.broker_cpu) / timed.seconds,
    }


class MemoryGrowth:
    """Records the brokers' mean memory at three load sizes. The constructor records size 0."""

    def __init__(self, pids: Sequence[int]) -> None:
        self._pids = pids
        self._points: list[tuple[int, float]] = []
        self.record(0)

    def record(self, size: int) -> None:
        self._points.append((size, sum(map(memory_mib, self._pids)) / len(self._pids)))

    def sample(self) -> Sample:
        """Return both sizes, and the KiB per added unit in each step. Linear growth gives equal KiB figures."""
        (_, empty), (small, at_small), (large, at_large) = self._points
        return {
            "small_size": small,
            "large_size": large,
            "small_kib": 1024 * (at_small - empty) / small,
            "large_kib": 1024 * (at_large - at_small) / (large - small),
            "memory": at_large,
        }


async def _idle_share(pids: Sequence[int], options: Options) -> Sample:
    """Measure the busiest broker. The time that a JVM spends compiling is not a lasting cost, so it is excluded."""
    async with profiling(options, pids[0]):
        compilers = CompilerClock(pids)
        begin, before = time.perf_counter(), [cpu_seconds(pid) for pid in pids]
        await asyncio.sleep(_IDLE_RUN_FACTOR * options.seconds)
        used = max(cpu_seconds(pid) - earlier for pid, earlier in zip(pids, before, strict=True))
        seconds, compiled = time.perf_counter() - begin, compilers.seconds()
    return {"seconds": seconds, "core_share": 100 * (used - compiled) / seconds, "compiler_cores": compiled / seconds}


async def measure_idle_consumers(row: Row, topic: Topic, options: Options) -> Sample:
    """Start a quarter of the consumers and then the rest. Afterwards, each must still receive a new record."""
    _, count, *max_wait_ms = row.action.split("-")
    total, pids = int(count) // (100 if options.smoke else 1), topic.brokers.pids
    pace = replace(make_job(row, topic, options, "pace"), records=1, seconds=0)
    # Python processes start a few at a time. Together, they would leave the broker too little CPU time to respond.
    step = NATIVE_PROCESSES * MAX_CLIENTS_PER_PROCESS if row.client == NATIVE else total
    async with AsyncExitStack() as stack:
        processes = [await stack.enter_async_context(ready_clients(row.client, [pace], options.directory))]
        growth, sockets = MemoryGrowth(pids), sum(map(count_sockets, pids))
        for begin, end in ((0, total // 4), (total // 4, total)):
            for first in range(begin, end, step):
                job = replace(make_job(row, topic, options, "follow", min(step, end - first)), records=1, seconds=0)
                job = replace(job, backlog=job.partitions, max_wait_ms=int(max_wait_ms[0]) if max_wait_ms else 0)
                processes.append(await stack.enter_async_context(ready_clients(row.client, [job], options.directory)))
            await asyncio.sleep(options.seconds)  # for the first commits and the first fetch that waits
            growth.record(end)
        await asyncio.sleep(2 * options.seconds)  # franz-go first commits 5 s after it joined
        sample = await _idle_share(pids, options) | {"connections": (sum(map(count_sockets, pids)) - sockets) / total}
        received = [(await ready.run([])).outcome.operations for ready in processes]
    verify(sum(received), total)
    return sample | growth.sample()


async def measure_idle_partitions(row: Row, cluster: FlyqCluster, options: Options) -> Sample:
    """Create a quarter of the partitions and then the rest, with one record each. All must stay in sync."""
    total, growth = row.setup.partitions // (250 if options.smoke else 1), MemoryGrowth(cluster.pids)
    size = total // 20
    for topics in (range(5), range(5, 20)):
        async with cluster.connect() as client, client.producer() as producer:
            for name in (f"idle-{number}" for number in topics):
                await client.admin.create_topics({name: {"num_partitions": size}}, timeout_ms=120_000)
                for partition in range(size):
                    await producer.send(name, b"record", partition=partition)
                await producer.flush()
        growth.record(topics.stop * size)
    await asyncio.sleep(3 * options.seconds)  # for the first round of maintenance
    sample = await _idle_share(cluster.pids, options)
    async with cluster.connect() as client:
        states = await client.admin.describe_partitions([f"idle-{number}" for number in range(20)])
    verify(total, sum(state.high_watermark == 1 and not state.under_replicated for state in states))
    return sample | growth.sample()
