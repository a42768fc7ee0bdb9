"""The queue part of the chaos workload: a topic of jobs, and share groups that each process all of it."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import random
import time
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from functools import partial

import flyq
from flyq.model.errors import FlyqError
from flyq.model.ids import TopicPartition
from tests.chaos.queues.check import History, check
from tests.chaos.queues.worker import LOCK_SECONDS, TOPIC, dead_letter_topic
from tests.chaos.queues.workers import Workers
from tests.chaos.transactions.reading import read_to_end
from tests.chaos.transactions.workload import cancel_all, wait_until
from tests.chaos.tuning import Tuning
from tests.support.cluster import ProcessCluster

_PARTITIONS = [TopicPartition(TOPIC, number) for number in range(3)]
_BEHAVIOURS = {"quick": 82, "flaky": 10, "failing": 4, "long": 4}
_BURST = 4
_INTERVAL_SECONDS = 0.5


class QueueWorkload:
    """Create one with `open_queues`, and call `final_check` after the faults."""

    def __init__(
        self, cluster: ProcessCluster, client: flyq.Client, groups: Sequence[str], seed: int, tuning: Tuning
    ) -> None:
        self._cluster, self._client = cluster, client
        self._groups = [Workers(cluster, group, seed, tuning) for group in groups]
        self._acknowledged: list[str] = []
        self._offsets: dict[str, list[tuple[float, dict[int, int]]]] = {group: [(0.0, {})] for group in groups}
        self._stopping = False
        self._feeder = asyncio.create_task(self._feed(random.Random(seed), tuning.backlog))
        self._faults = [asyncio.create_task(workers.inject_faults()) for workers in self._groups]
        self._tasks = [*self._faults, *(asyncio.create_task(workers.supervise()) for workers in self._groups)]
        self._tasks += [asyncio.create_task(self._watch_offsets(group)) for group in groups]

    async def _feed(self, rng: random.Random, backlog: int) -> None:
        numbers = itertools.count()

        async def send(behaviour: str) -> None:
            job = f"{behaviour} {(number := next(numbers))}"
            with contextlib.suppress(FlyqError):
                await producer.send_and_wait(TOPIC, job.encode(), partition=number // _BURST % len(_PARTITIONS))
                self._acknowledged.append(job)

        # Sends do not wait for each other, so that an offline partition does not stop the others.
        with contextlib.suppress(FlyqError):
            async with self._client.producer() as producer, asyncio.TaskGroup() as sends:
                behaviours = ["quick"] * backlog
                while not self._stopping:
                    for behaviour in behaviours:
                        sends.create_task(send(behaviour))
                    behaviours = rng.choices([*_BEHAVIOURS], [*_BEHAVIOURS.values()], k=_BURST)
                    await asyncio.sleep(_INTERVAL_SECONDS)

    async def _watch_offsets(self, group: str) -> None:
        while True:
            with contextlib.suppress(FlyqError):
                found = await self._client.admin.group_offsets(group)
                self._offsets[group].append((time.monotonic(), {tp.partition: c.offset for tp, c in found.items()}))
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

    async def aclose(self) -> None:
        await cancel_all(self._tasks)
        for workers in self._groups:
            await workers.kill_all()
        await cancel_all([self._feeder])

    async def final_check(self, timeout: float) -> list[str]:
        """Let the queues drain, and return one line per kind of anomaly. `timeout` applies to each wait."""
        self.stop_faults()
        await self._feeder
        async with flyq.connect(self._cluster.bootstrap, client_id="final") as client:
            listed = await client.admin.list_offsets(dict.fromkeys(_PARTITIONS, "latest"))
            ends = {tp.partition: end.offset for tp, end in listed.items()}
            await wait_until(partial(self._is_drained, ends), timeout)
            await self.aclose()
            found = [f"queues: a task failed: {task.exception()!r}" for task in self._tasks if not task.cancelled()]
            for workers in self._groups:
                dead = await _read_dead_letters(client, workers.group, timeout)
                history = History(self._acknowledged, workers.events(), dead, self._offsets[workers.group], ends)
                found += self._report(workers, history)
        return found

    async def _is_drained(self, ends: dict[int, int]) -> bool:
        return all(seen[-1][1].get(number, 0) >= end for seen in self._offsets.values() for number, end in ends.items())

    def _report(self, workers: Workers, history: History) -> list[str]:
        events = Counter(event.kind for event in history.events)
        dead = Counter(job.split()[0] for job in history.dead_letters)
        counts = f"{len(history.acknowledged)} jobs, {dict(events)}, dead letters {dict(dead)}"
        print(f"{workers.group}: {counts}, workers {dict(workers.faults)}", flush=True)
        anomalies = check(history)
        found = [f"{kind}: {len(texts)}, the first: {texts[0]}" for kind, texts in anomalies.items()]
        found += [f"a worker crashed: {log}" for log in workers.crashed()]
        if not history.acknowledged or not events["finished"]:
            found.append("no job was acknowledged and finished")
        if found:
            (self._cluster.directory / f"{workers.group}.json").write_text(json.dumps([anomalies, history._asdict()]))
        return [f"{workers.group}: {text}" for text in found]


async def _read_dead_letters(client: flyq.Client, group: str, timeout: float) -> list[str]:
    partitions = [TopicPartition(dead_letter_topic(group), 0)]
    async with client.consumer(partitions=partitions, auto_offset_reset="earliest") as consumer:
        return [record.value.decode() for record in await read_to_end(consumer, partitions, timeout) if record.value]


@contextlib.asynccontextmanager
async def open_queues(
    cluster: ProcessCluster, groups: Sequence[str], seed: int, tuning: Tuning
) -> AsyncIterator[QueueWorkload]:
    """Create the topics and yield the running workload. `seed` determines the jobs and the workers' faults."""
    async with flyq.connect(cluster.bootstrap, client_id="queues") as client:
        spec = {"num_partitions": len(_PARTITIONS), "replication_factor": tuning.replicas}
        dead = spec | {"num_partitions": 1, "configs": {"errors.deadletterqueue.group.enable": "true"}}
        await client.admin.create_topics({TOPIC: spec} | {dead_letter_topic(group): dead for group in groups})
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
