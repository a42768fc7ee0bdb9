"""The chaos workload (producers, readers, a group, workers and an admin client) and its final checks."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Iterator
from typing import NamedTuple

import flyq
from flyq.model.errors import FlyqError
from tests.chaos.context import RECOVERY_SECONDS
from tests.chaos.hangs import deadline
from tests.chaos.kafka_traffic import MixedTraffic
from tests.chaos.outbox.workload import OutboxWorkload, open_outbox_workload
from tests.chaos.queues.worker import GROUPS
from tests.chaos.queues.workload import QueueWorkload, open_queues
from tests.chaos.table import TableWorkload, open_table
from tests.chaos.tiered import check_comparisons, check_evictions
from tests.chaos.topic_changes import TopicChanges
from tests.chaos.transactions.takeover import TakeoverWorkload, open_takeovers
from tests.chaos.transactions.worker import KINDS
from tests.chaos.transactions.workload import TransactionWorkload, open_transactions
from tests.chaos.tuning import DEFAULT, TIERED, Tuning
from tests.support.clusters.cluster import NodeExited, ProcessCluster
from tests.support.clusters.history import AnyEvent, Info, Ok
from tests.support.clusters.history_check import Report, check
from tests.support.clusters.racks import reader_racks, sent_bytes
from tests.support.clusters.replica_logs import compacted_topics
from tests.support.clusters.traffic import Traffic
from tests.support.groups.workload import GroupWorkload

_ADMIN_SECONDS = 0.5
_MAX_TOPICS = 5
_REDUCED_PACE = 0.1
_WAITS_PER_STEP = 10
"""A step of the final check has hung if it takes as long as this many timeouts."""


class ProducerProfile(NamedTuple):
    """A kind of producer, its topic and its delivery guarantees (docs/reference/guarantees.md).

    `allowed` lists the anomalies that do not violate these guarantees. With `keeps_acknowledged`, every acknowledged
    record must survive; otherwise only records that were read must.
    """

    topic: str
    senders: int
    rate: float
    settings: dict[str, object]
    allowed: frozenset[str] = frozenset()
    keeps_acknowledged: bool = True
    traffic: type[Traffic] = Traffic


EXACT = ProducerProfile("exact", 2, 40.0, {"configs": {"segment.bytes": "64KiB"}})
MIXED = ProducerProfile("mixed", 1, 20.0, {"configs": {"segment.bytes": "256KiB"}}, traffic=MixedTraffic)
PROFILES = (
    EXACT,
    ProducerProfile("plain", 1, 20.0, {"enable_idempotence": False}, frozenset({"duplicate"})),
    ProducerProfile("quick", 1, 20.0, {"acks": 1}, frozenset({"duplicate"}), keeps_acknowledged=False),
    MIXED,
)
WORKLOADS = (
    *(profile.topic for profile in PROFILES),
    "group",
    "admin",
    "topic-changes",
    *KINDS,
    "takeover",
    "table",
    "outbox",
    *GROUPS,
)
"""`exact` is part of every run, because faults choose brokers and files by its partitions."""
_GROUP_RATE = 40.0


def without_acknowledgements(events: Iterable[AnyEvent]) -> Iterator[AnyEvent]:
    """Turn each acknowledgement into an unknown outcome: the record may be in the log once or not at all."""
    for event in events:
        yield Info(event.id, "acknowledged by the leader only") if isinstance(event, Ok) else event


def find_violations(profile: ProducerProfile, report: Report, events: Iterable[AnyEvent]) -> list[str]:
    """Return one line per violated guarantee. `report` is the result of `check(events)`."""
    if not profile.keeps_acknowledged:
        report = check(without_acknowledgements(events))
    return [
        f"{profile.topic}: {kind}: {count}, the first: {report.examples[kind][0]}"
        for kind, count in report.found.items()
        if kind not in profile.allowed
    ]


class Administrator:
    """Continuously creates, alters and deletes topics, and records the changes that were acknowledged."""

    def __init__(self, cluster: ProcessCluster) -> None:
        self._cluster = cluster
        self._client = flyq.connect(cluster.bootstrap, client_id="administrator", request_timeout_ms=5_000)
        self.created: set[str] = set()
        self.deleted: set[str] = set()
        self.operations = 0

    async def run(self) -> None:
        """Run until cancelled."""
        async with self._client as client:
            for number in itertools.count():
                name = f"created-{number}"
                with contextlib.suppress(FlyqError):  # The outcome is unknown, so nothing is expected.
                    await client.admin.create_topics({name: {"num_partitions": 1 + number % 2}})
                    self.created.add(name)
                    await client.admin.alter_configs(name, {"retention.ms": 3_600_000 + number})
                    self.operations += 2
                if len(self.created) > _MAX_TOPICS:
                    oldest = min(self.created, key=lambda topic: int(topic.partition("-")[2]))
                    self.created.discard(oldest)
                    with contextlib.suppress(FlyqError):
                        await client.admin.delete_topics([oldest])
                        self.deleted.add(oldest)
                        self.operations += 1
                await asyncio.sleep(_ADMIN_SECONDS)

    def find_violations(self, topics: Iterable[str]) -> list[str]:
        """Return the acknowledged changes that contradict `topics`, the cluster's full topic list."""
        found = set(topics)
        return [
            *(f"topic {name} was created but does not exist" for name in sorted(self.created - found)),
            *(f"topic {name} was deleted but still exists" for name in sorted(self.deleted & found)),
        ]


class Workload:
    """All clients of a chaos run. Call `final_check` last."""

    def __init__(
        self, cluster: ProcessCluster, traffics: list[tuple[ProducerProfile, Traffic]], group: GroupWorkload | None
    ) -> None:
        self.cluster = cluster
        self.traffics = traffics
        self.group = group
        self.administrator = Administrator(cluster)
        self.topic_changes: TopicChanges | None = None
        self.transactions: TransactionWorkload | None = None
        self.takeovers: TakeoverWorkload | None = None
        self.table: TableWorkload | None = None
        self.queues: QueueWorkload | None = None
        self.outbox: OutboxWorkload | None = None
        self.is_tiered = False
        self.withheld = 0.0
        """The number of records by which `reduced` has lowered the load."""
        self._admin_task: asyncio.Task[None] | None = None

    @property
    def acknowledged(self) -> int:
        """The number of records acknowledged so far."""
        total = sum(sum(traffic.acked.values()) for _, traffic in self.traffics)
        return total + (len(self.group.acked) if self.group is not None else 0)

    @property
    def rate(self) -> float:
        """The records per second that would be acknowledged without faults."""
        return self._producer_rate + (_GROUP_RATE if self.group is not None else 0)

    @property
    def _producer_rate(self) -> float:
        return sum(profile.senders * profile.rate * len(traffic.tps) for profile, traffic in self.traffics)

    @contextlib.contextmanager
    def reduced(self) -> Iterator[None]:
        """Slow down the producers of `PROFILES`, which cause most of the load."""
        begin = time.monotonic()
        for _, traffic in self.traffics:
            traffic.pace = _REDUCED_PACE
        try:
            yield
        finally:
            for _, traffic in self.traffics:
                traffic.pace = 1.0
            self.withheld += (1 - _REDUCED_PACE) * self._producer_rate * (time.monotonic() - begin)

    def start_administrator(self) -> None:
        """Start creating and deleting topics."""
        self._admin_task = asyncio.ensure_future(self.administrator.run())

    def stop_administrator(self) -> None:
        """Stop the administrator, if it is running."""
        if self._admin_task is not None:
            self._admin_task.cancel()

    def stop_worker_faults(self) -> None:
        """Stop the workers' input, and stop killing and pausing them."""
        for each in filter(None, (self.transactions, self.queues, self.outbox)):
            each.stop_faults()

    async def worker_progress(self) -> None:
        """Wait until the workers and the outbox relays have made progress. Raises `TimeoutError`."""
        for each in filter(None, (self.transactions, self.queues, self.outbox)):
            await each.progress(RECOVERY_SECONDS)

    async def final_check(self, timeout: float, violation: Callable[[str], None]) -> None:
        """Stop all clients, and report each violation as soon as it is found. `timeout` applies to each wait."""
        self.stop_administrator()
        self.stop_worker_faults()
        reported = set()
        for name, step in self._final_steps(timeout):
            with deadline(_WAITS_PER_STEP * timeout, name, self.cluster.directory, violation):
                try:
                    found = await step
                except (AssertionError, TimeoutError, FlyqError, NodeExited) as error:
                    found = [f"{name} was aborted: {type(error).__name__}: {error}"]
                for text in found:
                    if text not in reported:
                        reported.add(text)
                        violation(text)

    def _final_steps(self, timeout: float) -> Iterator[tuple[str, Awaitable[list[str]]]]:
        """Yield the steps by name. Closing Kafka clients can hang, so it is a step of its own, after their check."""
        mixed = next((traffic for profile, traffic in self.traffics if profile is MIXED), None)
        yield "stopping the producers", self._stop_producers()
        for profile, traffic in self.traffics:
            yield f"the check of {profile.topic}", self._check_traffic(profile, traffic, timeout)
        if mixed is not None:
            yield "the check of the Kafka groups", self._check_kafka_groups(mixed, timeout)
            yield "closing the Kafka groups", mixed.close_kafka_clients()
        yield "the check of topic changes", self._check_topic_changes(timeout)
        yield "the check of the group", self._check_group(timeout)
        for each in filter(None, (self.table, self.takeovers, self.transactions, self.queues, self.outbox)):
            yield f"the check of {type(each).__name__}", each.final_check(timeout)
        if self.is_tiered:
            yield "the check of evictions", check_evictions(self.cluster, timeout)
            yield "the check of comparisons", check_comparisons(self.cluster, timeout)
        yield "the check of topics", self._check_topics()
        yield "the check of replicas", self._check_replicas(timeout)
        if self.transactions is not None:
            yield "closing the readers of transactions", self.transactions.close_readers()

    async def _stop_producers(self) -> list[str]:
        await asyncio.gather(*(traffic.stop() for _, traffic in self.traffics))
        return []

    async def _check_kafka_groups(self, traffic: MixedTraffic, timeout: float) -> list[str]:
        return find_violations(MIXED, await traffic.kafka_report(timeout), traffic.history.events())

    async def _check_traffic(self, profile: ProducerProfile, traffic: Traffic, timeout: float) -> list[str]:
        report = await traffic.final_report(timeout)
        print(f"{profile.topic}: {str(report).splitlines()[0]}", flush=True)
        return find_violations(profile, report, traffic.history.events())

    async def _check_topic_changes(self, timeout: float) -> list[str]:
        changes = self.topic_changes
        if changes is None:
            return []
        found = await changes.finish(timeout)
        counts = f"{changes.cycles} cycles, {len(changes.acknowledged)} acknowledged, failed: {dict(changes.failed)}"
        print(f"topic changes: {counts}", flush=True)
        return found

    async def _check_group(self, timeout: float) -> list[str]:
        if self.group is None:
            return []
        statistics = await self.group.verify(faulted=self.group.members, timeout=timeout)
        print(f"group: {statistics}", flush=True)
        exited = [member for member in self.group.members if member.process.returncode is not None]
        return [f"a group member exited unexpectedly: {member.path.with_suffix('.log')}" for member in exited]

    async def _check_topics(self) -> list[str]:
        client = await self.cluster.client()
        return self.administrator.find_violations(await client.admin.describe_topics())

    async def _check_replicas(self, timeout: float) -> list[str]:
        partitions = await self.cluster.partitions()
        replicas = {str(tp): state.replicas for tp, state in partitions.items()}
        client = await self.cluster.client()
        await self.traffics[0][1].identical(timeout, replicas, compacted_topics(await client.admin.describe_topics()))
        return []


@contextlib.asynccontextmanager
async def open_workload(
    cluster: ProcessCluster, names: Collection[str], tuning: Tuning = DEFAULT, *, seed: int = 0, members: int = 3
) -> AsyncIterator[Workload]:
    """Yield the named `WORKLOADS`, running. `seed` determines the faults of the workers."""
    async with contextlib.AsyncExitStack() as stack:
        enter, traffics, group = stack.enter_async_context, [], None
        limits = {"client": tuning.client, "consumer": tuning.consumer, **tuning.producer}
        # First, because starting PostgreSQL blocks the event loop.
        outbox = await enter(open_outbox_workload(cluster, seed, tuning)) if "outbox" in names else None
        for p in PROFILES:
            if p.topic in names:
                options = p.settings if p is MIXED else p.settings | limits  # Its large records would take minutes.
                options = options | {"configs": tuning.log_topic(options.get("configs", {}))}
                traffic = p.traffic(
                    cluster, p.topic, senders=p.senders, rate=p.rate, replicas=tuning.replicas, **options
                )
                traffics.append((p, await enter(traffic)))
        if "group" in names:
            group = await enter(GroupWorkload(cluster, 4, rate=_GROUP_RATE, replicas=tuning.replicas))
        workload = Workload(cluster, traffics, group)
        workload.outbox, workload.is_tiered = outbox, TIERED in tuning
        if kinds := [kind for kind in KINDS if kind in names]:
            workload.transactions = await enter(open_transactions(cluster, kinds, seed, tuning))
        if queues := [name for name in GROUPS if name in names]:
            workload.queues = await enter(open_queues(cluster, queues, seed, tuning))
        if group is not None:
            await group.fill(tuning.backlog)
            await group.start(members)
            await group.progress(10)
        if "takeover" in names:
            workload.takeovers = await enter(open_takeovers(cluster, tuning))
        if "table" in names:
            workload.table = await enter(open_table(cluster, seed, tuning))
        if "admin" in names:
            workload.start_administrator()
            stack.callback(workload.stop_administrator)
        if "topic-changes" in names:
            workload.topic_changes = await enter(TopicChanges(cluster.bootstrap))
        await workload.worker_progress()
        if reader_racks(cluster) and tuning.replicas > 1:
            await cluster.until(lambda: _followers_serve(cluster), "followers serve the rack readers")
        yield workload


async def _followers_serve(cluster: ProcessCluster) -> bool:
    return any([await sent_bytes(node) for node in cluster.nodes.values()])
