"""The chaos workload (producers of each kind, readers, a consumer group and an admin client) and its final checks."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import AsyncIterator, Iterable, Iterator
from typing import NamedTuple

import flyq
from flyq.model.errors import FlyqError
from tests.chaos.kafka_traffic import MixedTraffic
from tests.chaos.topic_changes import TopicChanges
from tests.support.cluster import NodeEnded, ProcessCluster
from tests.support.groups_at_work import GroupAtWork
from tests.support.history import AnyEvent, Info, Ok
from tests.support.history_check import Report, check
from tests.support.traffic import Traffic

_ADMIN_SECONDS = 0.5
_KEPT_TOPICS = 5


class Promise(NamedTuple):
    """A kind of producer, its topic and its delivery guarantees (docs/guides/producers.md).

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


EXACT = Promise("exact", 2, 40.0, {"configs": {"segment.bytes": "64KiB"}})
MIXED = Promise("mixed", 1, 20.0, {"configs": {"segment.bytes": "256KiB"}}, traffic=MixedTraffic)
PROMISES = (
    EXACT,
    Promise("plain", 1, 20.0, {"enable_idempotence": False}, frozenset({"duplicate"})),
    Promise("quick", 1, 20.0, {"acks": 1}, frozenset({"duplicate"}), keeps_acknowledged=False),
    MIXED,
)


def without_promises(events: Iterable[AnyEvent]) -> Iterator[AnyEvent]:
    """Turn each acknowledgement into an unknown outcome: the record may be in the log once or not at all."""
    for event in events:
        yield Info(event.id, "acknowledged by one") if isinstance(event, Ok) else event


def judge(promise: Promise, report: Report, events: Iterable[AnyEvent]) -> list[str]:
    """Return one line per violated guarantee. `report` is the result of `check(events)`."""
    if not promise.keeps_acknowledged:
        report = check(without_promises(events))
    return [
        f"{promise.topic}: {kind}: {count}, the first: {report.examples[kind][0]}"
        for kind, count in report.found.items()
        if kind not in promise.allowed
    ]


class Administrator:
    """Continuously creates, alters and deletes topics, and records the changes that were acknowledged."""

    def __init__(self, cluster: ProcessCluster) -> None:
        self._cluster = cluster
        self._client = flyq.connect(cluster.bootstrap, client_id="administrator", request_timeout_ms=5_000)
        self.there: set[str] = set()
        self.gone: set[str] = set()
        self.done = 0

    async def run(self) -> None:
        """Run until cancelled."""
        async with self._client as client:
            for number in itertools.count():
                name = f"made-{number}"
                with contextlib.suppress(FlyqError):  # The outcome is unknown, so nothing is expected.
                    await client.admin.create_topics({name: {"num_partitions": 1 + number % 2}})
                    self.there.add(name)
                    await client.admin.alter_configs(name, {"retention.ms": 3_600_000 + number})
                    self.done += 2
                if len(self.there) > _KEPT_TOPICS:
                    oldest = min(self.there, key=lambda topic: int(topic.partition("-")[2]))
                    self.there.discard(oldest)
                    with contextlib.suppress(FlyqError):
                        await client.admin.delete_topics([oldest])
                        self.gone.add(oldest)
                        self.done += 1
                await asyncio.sleep(_ADMIN_SECONDS)

    def judge(self, topics: Iterable[str]) -> list[str]:
        """Return the acknowledged changes that contradict `topics`, the cluster's full topic list."""
        found = set(topics)
        return [
            *(f"topic {name} was created and is not there" for name in sorted(self.there - found)),
            *(f"topic {name} was deleted and is there" for name in sorted(self.gone & found)),
        ]


class Workload:
    """All clients of a chaos run. Call `final_check` last."""

    def __init__(
        self, cluster: ProcessCluster, traffics: list[tuple[Promise, Traffic]], group: GroupAtWork | None
    ) -> None:
        self.cluster = cluster
        self.traffics = traffics
        self.group = group
        self.administrator = Administrator(cluster)
        self.topic_changes: TopicChanges | None = None
        self._admin_task: asyncio.Task[None] | None = None

    @property
    def acknowledged(self) -> int:
        """The number of records acknowledged so far."""
        mine = sum(sum(traffic.acked.values()) for _, traffic in self.traffics)
        return mine + (len(self.group.acked) if self.group is not None else 0)

    def start_administrator(self) -> None:
        """Start creating and deleting topics."""
        self._admin_task = asyncio.ensure_future(self.administrator.run())

    def stop_administrator(self) -> None:
        """Stop the administrator, if it is running."""
        if self._admin_task is not None:
            self._admin_task.cancel()

    async def final_check(self, patience: float) -> list[str]:
        """Stop all clients and return one line per violation. `timeout` applies to each wait separately."""
        found: list[str] = []
        self.stop_administrator()
        await asyncio.gather(*(traffic.stop() for _, traffic in self.traffics))
        steps = [self._judge_traffic(promise, traffic, patience) for promise, traffic in self.traffics]
        steps.append(self._check_topic_changes(patience))
        for step in (*steps, self._judge_group(patience), self._judge_topics(), self._judge_copies(patience)):
            try:
                found += await step
            except (AssertionError, TimeoutError, FlyqError, NodeEnded) as error:
                found.append(f"the check broke off: {type(error).__name__}: {error}")
        return found

    async def _judge_traffic(self, promise: Promise, traffic: Traffic, patience: float) -> list[str]:
        report = await traffic.judge(patience)
        print(f"{promise.topic}: {str(report).splitlines()[0]}", flush=True)
        return judge(promise, report, traffic.history.events())

    async def _check_topic_changes(self, patience: float) -> list[str]:
        changes = self.topic_changes
        if changes is None:
            return []
        found = await changes.finish(patience)
        counts = f"{changes.cycles} cycles, {len(changes.acknowledged)} acknowledged, failed: {dict(changes.failed)}"
        print(f"topic changes: {counts}", flush=True)
        return found

    async def _judge_group(self, patience: float) -> list[str]:
        if self.group is None:
            return []
        figures = await self.group.verify(harmed=self.group.members, timeout=patience)
        print(f"group: {figures}", flush=True)
        ended = [member for member in self.group.members if member.process.returncode is not None]
        return [f"a member of the group ended by itself: {member.path.with_suffix('.log')}" for member in ended]

    async def _judge_topics(self) -> list[str]:
        client = await self.cluster.client()
        return self.administrator.judge(await client.admin.describe_topics())

    async def _judge_copies(self, patience: float) -> list[str]:
        partitions = await self.cluster.partitions()
        await self.traffics[0][1].identical(patience, {str(tp): state.replicas for tp, state in partitions.items()})
        return []


@contextlib.asynccontextmanager
async def open_workload(
    cluster: ProcessCluster, promises: Iterable[Promise], *, members: int
) -> AsyncIterator[Workload]:
    """Yield a running workload with `members` group members. With 0, there is no group and no topic changes."""
    async with contextlib.AsyncExitStack() as stack:
        traffics = []
        for p in promises:
            traffic = p.traffic(cluster, p.topic, senders=p.senders, rate=p.rate, **p.settings)  # type: ignore[arg-type]
            traffics.append((p, await stack.enter_async_context(traffic)))
        group = await stack.enter_async_context(GroupAtWork(cluster, 4, rate=40.0)) if members else None
        work = Workload(cluster, traffics, group)
        if group is not None:
            await group.start(members)
            await group.progress(10)
            work.start_administrator()
            stack.callback(work.stop_administrator)
            work.topic_changes = await stack.enter_async_context(TopicChanges(cluster.bootstrap))
        yield work
