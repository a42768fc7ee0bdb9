"""The service check: while one broker of three is impaired, every client operation completes in time."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import time
from unittest.mock import patch

import flyq
from flyq.client.producer.failures.registry import ProducerRegistry
from flyq.model.errors import FlyqError, NotAvailable, TopicExists, UnknownTopic
from flyq.model.ids import TopicPartition
from flyq.model.messages.offset import FindCoordinatorRequest, FindCoordinatorResponse
from flyq.protocol import apis

PARTITIONS = 6
_GROUP_NAMES = 60
_RETRY_SECONDS = 0.1
_OVERTIME_SECONDS = 10.0
"""A late operation may run this much longer, so that the report can distinguish a delay from a stall."""


async def repeated(operation, done=()):
    """Retry `operation()` as an application would. The errors in `done` mean that an earlier attempt succeeded."""
    while True:
        try:
            return await operation()
        except done:
            return None
        except FlyqError:
            await asyncio.sleep(_RETRY_SECONDS)


async def late_operations(operations, limit, overtime=_OVERTIME_SECONDS):
    """Run the named coroutines concurrently. Returns the seconds of the slowest, and a line for each that was late."""
    begin, seconds = time.monotonic(), {}

    async def timed(name, operation):
        await operation
        seconds[name] = time.monotonic() - begin

    tasks = {name: asyncio.create_task(timed(name, operation)) for name, operation in operations.items()}
    try:
        await asyncio.wait(tasks.values(), timeout=limit + overtime)
        late = []
        for name, task in tasks.items():
            if not task.done():
                late.append(f"{name} did not complete in {limit + overtime:g} s")
            elif task.exception() is not None:
                late.append(f"{name} failed: {task.exception()!r}")
            elif seconds[name] > limit:
                late.append(f"{name} took {seconds[name]:.1f} s")
        return time.monotonic() - begin, late
    finally:
        for task in tasks.values():
            task.cancel()
        await asyncio.gather(*tasks.values(), return_exceptions=True)


class ServiceProbe:
    """Clients with default settings that connect before a fault. They write only during `run_round`."""

    def __init__(self, cluster, topic):
        self.topic = topic
        self.tps = [TopicPartition(topic, number) for number in range(PARTITIONS)]
        self.groups = {}
        """Group names by coordinator, as they were before the fault."""
        self.rounds = 0
        self.slowest = 0.0
        self._cluster = cluster
        self._members = {}
        self._stack = contextlib.AsyncExitStack()

    async def start(self):
        """Create the topics, and join a group on each coordinator."""
        enter = self._stack.enter_async_context
        # Separate clients, so that none learns of a new leader through another's metadata cache.
        producing, reading, self._joining, administering = [
            await enter(flyq.connect(self._cluster.bootstrap, client_id="probe")) for _ in range(4)
        ]
        self._admin = administering.admin
        topics = {self.topic: {"num_partitions": PARTITIONS}, self._scratch(0): None}
        await repeated(lambda: self._admin.create_topics(topics), TopicExists)
        self._producer = await enter(producing.producer())
        self._reader = await enter(reading.consumer(self.topic, auto_offset_reset="earliest"))
        self.groups = await repeated(self._find_groups)
        for broker, (committing, _) in self.groups.items():
            client = await enter(flyq.connect(self._cluster.bootstrap, client_id="probe"))
            # A commit waits for every producer of its process, and those of the workloads may have offline partitions.
            with patch("flyq.client.output_gate.process_producers", ProducerRegistry):
                self._members[broker] = await enter(self._member(client, committing))
        await asyncio.gather(*map(self._assigned, self._members.values()))

    async def close(self):
        """Leave the groups and close the clients."""
        await self._stack.aclose()

    async def delete_topics(self):
        """Delete the probe's topics."""
        names = [self.topic, *map(self._scratch, range(max(self.rounds - 1, 0), self.rounds + 1))]
        for name in names:
            await repeated(lambda name=name: self._admin.delete_topics([name]), UnknownTopic)

    async def run_round(self, limit):
        """Run every operation once. Returns a line for each that failed or took more than `limit` seconds."""
        self.rounds += 1
        new, old = self._scratch(self.rounds), self._scratch(self.rounds - 1)
        operations = {
            "produce": self._produce(),
            "fetch": self._fetch(),
            "create": repeated(lambda: self._admin.create_topics({new: {"num_partitions": 3}}), TopicExists),
            "delete": repeated(lambda: self._admin.delete_topics([old]), UnknownTopic),
        }
        for broker, (_, joining) in self.groups.items():
            operations[f"commit (coordinator {broker})"] = repeated(lambda broker=broker: self._commit(broker))
            operations[f"join (coordinator {broker})"] = repeated(lambda group=joining: self._join(group))
        seconds, late = await late_operations(operations, limit)
        self.slowest = max(self.slowest, seconds)
        return [f"{', '.join(late)} (round {self.rounds}, load average {os.getloadavg()[0]:.1f})"] if late else []

    def _scratch(self, number):
        return f"{self.topic}.{number}"

    async def _find_groups(self):
        connection = await self._cluster.open(self._cluster.nodes[1], 10.0)
        found = {}

        async def find(name):
            request = FindCoordinatorRequest(name.encode())
            response = await connection.call(apis.FIND_COORDINATOR, request, FindCoordinatorResponse, timeout=30.0)
            found.setdefault(response.coordinator, []).append(name)

        try:
            await asyncio.gather(*(find(f"{self.topic}.group-{number}") for number in range(_GROUP_NAMES)))
        finally:
            connection.abort()
        if -1 in found:
            raise NotAvailable(f"group {found[-1][0]} has no coordinator")
        return {broker: sorted(names)[:2] for broker, names in found.items() if len(names) > 1}

    def _member(self, client, group):
        return client.consumer(self.topic, group_id=group, enable_auto_commit=False, auto_offset_reset="earliest")

    async def _assigned(self, member):
        while len(member.assignment) < PARTITIONS:
            await member.getmany(timeout_ms=100)

    def _record(self, tp):
        value = f"{tp}.{self.rounds}".encode()
        return value, b"key-" + value, [("id", value)]

    async def _produce(self):
        def send(tp):
            value, key, headers = self._record(tp)
            return self._producer.send_and_wait(tp.topic, value, key=key, headers=headers, partition=tp.partition)

        await asyncio.gather(*(repeated(lambda tp=tp: send(tp)) for tp in self.tps))

    async def _fetch(self):
        missing = set(self.tps)
        while missing:
            for tp, records in (await self._reader.getmany(timeout_ms=100)).items():
                if any((each.value, each.key, list(each.headers)) == self._record(tp) for each in records):
                    missing.discard(tp)

    async def _commit(self, broker):
        member = self._members[broker]
        await member.getmany(timeout_ms=0)
        await self._assigned(member)
        await member.commit(dict.fromkeys(self.tps, self.rounds - 1))

    async def _join(self, group):
        async with self._member(self._joining, group) as member:
            await self._assigned(member)


_NUMBERS = itertools.count(1)


@contextlib.asynccontextmanager
async def open_probe(cluster, timeout):
    """A probe that has completed one round. Raises `TimeoutError` if a healthy cluster does not serve it."""
    probe = ServiceProbe(cluster, f"probe-{next(_NUMBERS)}")
    try:
        _, late = await late_operations({"the probe's setup": probe.start()}, timeout, overtime=0)
        if late := late or await probe.run_round(timeout):
            raise TimeoutError(f"before the fault: {late[0]}")
        probe.slowest = 0.0
        yield probe
        _, late = await late_operations({"deleting the probe's topics": probe.delete_topics()}, timeout, overtime=0)
        if late:
            raise TimeoutError(f"after the fault: {late[0]}")
    finally:
        await probe.close()
