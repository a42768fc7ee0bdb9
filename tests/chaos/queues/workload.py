"""The queue part of the chaos workload: topics of jobs, and share groups that each process all of one."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import math
import random
import time
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from functools import partial

import flyq
from flyq.model.errors import FlyqError
from flyq.model.ids import TopicPartition
from flyq.model.limits import MAX_UNFINISHED_RECORDS
from tests.chaos.queues.check import History, check, check_ticks
from tests.chaos.queues.worker import DELAYED, INTERVALS, LOCK_SECONDS, PERIODIC, TOPICS, dead_letter_topic, job_name
from tests.chaos.queues.workers import Workers
from tests.chaos.transactions.reading import read_to_end
from tests.chaos.transactions.workload import cancel_all, wait_until
from tests.chaos.tuning import Tuning
from tests.support.clusters.cluster import ProcessCluster

_PARTITIONS = 3
_BEHAVIOURS = {"quick": 82, "flaky": 10, "failing": 4, "long": 4}
_BURST = 4
_INTERVAL_SECONDS = 0.5
_LONG_DELAYS = 1_100
"""This many jobs are sent to one partition at a time, which makes its leader park them in a page.

Until a partition has been full, it is four times as many, so that the limit is reached too.
"""
_LONG_DELAY_SECONDS = (25, 75)
_LONG_DELAY_INTERVAL_SECONDS = 30


class QueueWorkload:
    """Create one with `open_queues`, and call `final_check` after the faults."""

    def __init__(
        self, cluster: ProcessCluster, client: flyq.Client, groups: Sequence[str], seed: int, tuning: Tuning
    ) -> None:
        self._cluster, self._client = cluster, client
        self._groups = [Workers(cluster, group, seed, tuning) for group in groups]
        self._tick_names: dict[tuple[int, int], str] = {}
        self._acknowledged: dict[str, list[str]] = {TOPICS[group]: [] for group in groups}
        self._last_due_ms = self._most_waiting = 0
        self._unfinished = math.inf  # in the partition with long delays, once its workers have started
        self._offsets: dict[str, list[tuple[float, dict[int, int]]]] = {group: [(0.0, {})] for group in groups}
        self._clients = contextlib.AsyncExitStack()
        self._stopping = False
        fed = self._acknowledged.keys() - {TOPICS[PERIODIC]}
        self._feeders = [asyncio.create_task(self._feed(topic, random.Random(seed), tuning.backlog)) for topic in fed]
        self._faults = [asyncio.create_task(workers.inject_faults()) for workers in self._groups]
        self._tasks = [*self._faults, *(asyncio.create_task(workers.supervise()) for workers in self._groups)]
        self._tasks += [asyncio.create_task(self._watch_offsets(group)) for group in groups]

    async def _feed(self, topic: str, rng: random.Random, backlog: int) -> None:
        numbers, burst_at, is_delayed = itertools.count(), 0.0, topic == TOPICS[DELAYED]

        async def send(behaviour: str, delay: float, partition: int | None = None) -> None:
            job, headers = f"{behaviour} {(number := next(numbers))}", None
            if delay:
                [due_ms] = map(int, (headers := flyq.not_before(delay)).values())
                job, self._last_due_ms = f"{job} @{due_ms}", max(self._last_due_ms, due_ms)
            partition = number // _BURST % _PARTITIONS if partition is None else partition
            with contextlib.suppress(FlyqError):
                await producer.send_and_wait(topic, job.encode(), headers=headers, partition=partition)
                self._acknowledged[topic].append(job)

        # Sends do not wait for each other, so that an offline partition does not stop the others.
        with contextlib.suppress(FlyqError):
            async with self._client.producer() as producer, asyncio.TaskGroup() as sends:
                behaviours = ["quick"] * backlog
                while not self._stopping:
                    for behaviour in behaviours:
                        sends.create_task(send(behaviour, rng.choice((0, 0.5, 3, 20)) if is_delayed else 0))
                    if is_delayed and time.monotonic() >= burst_at and self._unfinished < 2 * _LONG_DELAYS:
                        burst_at, self._unfinished = time.monotonic() + _LONG_DELAY_INTERVAL_SECONDS, math.inf
                        for _ in range(_LONG_DELAYS * (1 if self._most_waiting > MAX_UNFINISHED_RECORDS else 4)):
                            sends.create_task(send("quick", rng.uniform(*_LONG_DELAY_SECONDS), 0))
                    behaviours = rng.choices([*_BEHAVIOURS], [*_BEHAVIOURS.values()], k=_BURST)
                    await asyncio.sleep(_INTERVAL_SECONDS)

    async def _watch_offsets(self, group: str) -> None:
        while True:
            with contextlib.suppress(FlyqError):
                found = await self._client.admin.group_offsets(group)
                self._offsets[group].append((time.monotonic(), {tp.partition: c.offset for tp, c in found.items()}))
                if group == DELAYED:
                    lag = (await self._client.admin.group_lag(group)).get(_partitions(group)[0])
                    if lag is not None and lag.jobs is not None:
                        self._unfinished = lag.records or 0
                        self._most_waiting = max(self._most_waiting, lag.jobs.retrying)
            await asyncio.sleep(_INTERVAL_SECONDS)

    async def progress(self, timeout: float) -> None:
        """Wait until every group has recorded something new."""
        before = {workers: workers.journal_bytes() for workers in self._groups}

        def progressed() -> bool:
            return all(workers.journal_bytes() > size for workers, size in before.items())

        await self._cluster.until(progressed, "queue workers make progress", timeout)

    def stop_faults(self) -> None:
        """Stop sending jobs, and resume the paused workers."""
        self._stopping = True
        for task in self._faults:
            task.cancel()

    async def _stop_workers(self) -> None:
        await cancel_all(self._tasks)
        for workers in self._groups:
            await workers.kill_all()

    async def aclose(self) -> None:
        await self._stop_workers()
        await cancel_all(self._feeders)
        await self._clients.aclose()

    async def final_check(self, timeout: float) -> list[str]:
        """Let the queues drain, and return one line per kind of anomaly. `timeout` applies to each wait."""
        self.stop_faults()
        await asyncio.gather(*self._feeders)
        await asyncio.sleep(self._last_due_ms / 1000 - time.time())
        client = await self._clients.enter_async_context(flyq.connect(self._cluster.bootstrap, client_id="final"))
        found = await self._check_schedules(client, timeout) if PERIODIC in self._offsets else []
        ends = {}
        for group in self._offsets:
            listed = await client.admin.list_offsets(dict.fromkeys(_partitions(group), "latest"))
            ends[group] = {tp.partition: end.offset for tp, end in listed.items()}
        # The delayed queue has thousands of jobs more than the others.
        await wait_until(partial(self._is_drained, ends), timeout * (3 if DELAYED in ends else 1))
        await self._stop_workers()
        found += [f"queues: a task failed: {task.exception()!r}" for task in self._tasks if not task.cancelled()]
        for workers in self._groups:
            dead = await _read_dead_letters(client, group := workers.group, self._tick_names, timeout)
            jobs = self._acknowledged[TOPICS[group]]
            history = History(jobs, workers.events(), dead, self._offsets[group], ends[group])
            found += self._report(workers, history)
        return found

    async def _check_schedules(self, client: flyq.Client, timeout: float) -> list[str]:
        """Wait for a new tick of each schedule. The jobs so far then count as acknowledged."""
        partitions, healthy_ms = _partitions(PERIODIC), int(time.time() * 1000)
        ticks: dict[str, list[tuple[int, int]]] = {name: [] for name in INTERVALS}

        def anomalies() -> list[str]:
            return [
                f"{PERIODIC}: {kind} of {name}: {len(texts)}, the first: {texts[0]}"
                for name, seconds in INTERVALS.items()
                for kind, texts in check_ticks(ticks[name], seconds * 1000, healthy_ms).items()
            ]

        async def is_complete() -> bool:
            for record in await read_to_end(consumer, partitions, timeout):
                self._tick_names[record.partition, record.offset] = name = job_name(record).decode()
                self._acknowledged[record.topic].append(name)
                ticks[record.value.decode()].append((int(dict(record.headers)["flyq-tick"]), record.timestamp))
            return not anomalies()

        async with client.consumer(partitions=partitions, auto_offset_reset="earliest") as consumer:
            await wait_until(is_complete, timeout)
        return anomalies()

    async def _is_drained(self, ends: dict[str, dict[int, int]]) -> bool:
        return all(self._offsets[group][-1][1].get(n, 0) >= end for group in ends for n, end in ends[group].items())

    def _report(self, workers: Workers, history: History) -> list[str]:
        events = Counter(event.kind for event in history.events)
        dead = Counter(job.split()[0] for job in history.dead_letters)
        counts = f"{len(history.acknowledged)} jobs, {dict(events)}, dead letters {dict(dead)}"
        if workers.group == DELAYED:
            counts += f", at most {self._most_waiting} waiting in one partition"
        print(f"{workers.group}: {counts}, workers {dict(workers.faults)}", flush=True)
        anomalies = check(history)
        found = [f"{kind}: {len(texts)}, the first: {texts[0]}" for kind, texts in anomalies.items()]
        found += [f"a worker crashed: {log}" for log in workers.crashed()]
        if not history.acknowledged or not events["finished"]:
            found.append("no job was acknowledged and finished")
        if found:
            (self._cluster.directory / f"{workers.group}.json").write_text(json.dumps([anomalies, history._asdict()]))
        return [f"{workers.group}: {text}" for text in found]


def _partitions(group: str) -> list[TopicPartition]:
    return [TopicPartition(TOPICS[group], number) for number in range(_PARTITIONS)]


async def _read_dead_letters(
    client: flyq.Client, group: str, tick_names: dict[tuple[int, int], str], timeout: float
) -> list[str]:
    def name(letter: flyq.ConsumerRecord) -> str:
        # A broker's letter lacks the job's headers, as in Kafka.
        headers, own = dict(letter.headers), job_name(letter).decode()
        origin = tuple(int(headers.get(f"__dlq.errors.{part}", -1)) for part in ("partition", "offset"))
        return tick_names.get(origin, own) if group == PERIODIC else own

    partitions = [TopicPartition(dead_letter_topic(group), 0)]
    async with client.consumer(partitions=partitions, auto_offset_reset="earliest") as consumer:
        return [name(each) for each in await read_to_end(consumer, partitions, timeout) if each.value]


@contextlib.asynccontextmanager
async def open_queues(
    cluster: ProcessCluster, groups: Sequence[str], seed: int, tuning: Tuning
) -> AsyncIterator[QueueWorkload]:
    """Create the topics and yield the running workload. `seed` determines the jobs and the workers' faults."""
    async with flyq.connect(cluster.bootstrap, client_id="queues") as client:
        spec = {"num_partitions": _PARTITIONS, "replication_factor": tuning.replicas}
        dead = spec | {"num_partitions": 1, "configs": {"errors.deadletterqueue.group.enable": "true"}}
        await client.admin.create_topics(
            {TOPICS[group]: spec for group in groups} | {dead_letter_topic(group): dead for group in groups}
        )
        for group in groups:
            configs = {
                "share.auto.offset.reset": "earliest",
                "share.record.lock.duration.ms": LOCK_SECONDS * 1000,
                "errors.deadletterqueue.topic.name": dead_letter_topic(group),
                "errors.deadletterqueue.copy.record.enable": "true",
            }
            await client.admin.alter_group(group, configs)
        async with contextlib.aclosing(QueueWorkload(cluster, client, groups, seed, tuning)) as workload:
            yield workload
