"""Small fakes of the request handlers' dependencies."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from typing import Any, NamedTuple

import pytest

from flyq.broker.services.context import ClusterContext, LogContext
from flyq.broker.telemetry import BrokerMetrics
from flyq.metadata.image.image import MetadataImage, PartitionState, TopicState
from flyq.model.errors import FlyqError, OffsetOutOfRange, UnknownTopicId
from flyq.model.ids import PartitionId
from flyq.model.limits import MAX_FETCH_BYTES
from flyq.model.messages.core import Message
from flyq.model.request import Peer, ServiceRequest
from flyq.model.topic_config import TopicConfig
from flyq.protocol import apis
from flyq.replica.waiters import Watchers
from flyq.telemetry.metrics import Metrics


class Outcome(NamedTuple):
    base_offset: int
    next_offset: int
    offsets: tuple[int, ...] = ()


class Found(NamedTuple):
    data: bytes
    next_offset: int


class FakePartition:
    """Its log is a list of byte strings, one record each."""

    def __init__(self, topic_id: int = 1, number: int = 0, topic: str = "orders", **config: Any) -> None:
        self.id = PartitionId(topic_id, number)
        self.topic = topic
        self.config = TopicConfig(**config)
        self.leader_epoch = 1
        self.damage = ""
        self.log: Any = SimpleNamespace(has_transactions=False)
        self.lease_held = True
        self.records: list[bytes] = []
        self.high_watermark = 0
        self.log_start_offset = 0
        self.produced: list[tuple[bytes, int]] = []
        self.pending: list[asyncio.Future[Any]] = []
        self.responds_later = False
        self.cold: asyncio.Future[Any] | None = None
        self.reads: list[tuple[int, int]] = []
        self.watchers = Watchers()

    @property
    def log_end_offset(self) -> int:
        return len(self.records)

    @property
    def last_stable_offset(self) -> int:
        return self.high_watermark

    def check_restored(self) -> None:
        pass

    def latest_offset(self, committed: bool = True) -> int:
        return self.high_watermark

    def check_produce(self, size: int, batches: Any, acks: int, leader_epoch: int) -> None:
        pass

    def produce(
        self, data: memoryview, batches: Any, acks: int, leader_epoch: int, may_defer: bool = False, pending: Any = None
    ) -> Any:
        base = len(self.produced)
        self.produced.append((bytes(data), acks))
        outcome = Outcome(base, base + 1)
        if not self.responds_later:
            return outcome
        future: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        self.pending.append(future)
        return future

    def append(self, *records: bytes) -> None:
        self.records += records
        self.high_watermark = len(self.records)
        self.watchers.advanced(self.last_stable_offset, self.high_watermark)

    def check_read(self, offset: int, leader_epoch: int, last_epoch: int, committed: bool = True) -> int:
        if not self.log_start_offset <= offset <= len(self.records):
            raise OffsetOutOfRange(f"{offset}")
        return self.last_stable_offset if committed else self.high_watermark

    def read(self, offset: int, max_bytes: int, leader_epoch: int, last_epoch: int, committed: bool = True) -> Any:
        self.reads.append((offset, max_bytes))
        self.check_read(offset, leader_epoch, last_epoch, committed)
        if self.cold is not None:
            cold, self.cold = self.cold, None
            return cold
        data, at = b"", offset
        while at < self.high_watermark and (not data or len(data) + len(self.records[at]) <= max_bytes):
            data += self.records[at]
            at += 1
        return Found(data, at)

    async def read_backwards(
        self, before: int, max_bytes: int, leader_epoch: int, committed: bool = True, peer: Any = None
    ) -> Any:
        self.reads.append((before, max_bytes))
        if not self.log_start_offset <= before <= len(self.records):
            raise OffsetOutOfRange(f"{before}")
        return self.records[max(0, before - 2) : before]


class FakePartitions:
    def __init__(self, *partitions: FakePartition) -> None:
        self.by_id = {p.id: p for p in partitions}
        self.offline: dict[PartitionId, FlyqError] = {}

    @property
    def partitions(self) -> list[FakePartition]:
        return list(self.by_id.values())

    def get(self, partition_id: PartitionId) -> FakePartition:
        try:
            return self.by_id[partition_id]
        except KeyError:
            raise UnknownTopicId from None

    local = get


class FakeConsensus:
    def leader(self) -> int:
        return 1


class World:
    """Services over fakes."""

    def __init__(self) -> None:
        self.workers = ThreadPoolExecutor(2)
        self.metrics = Metrics()
        self.allowance = MAX_FETCH_BYTES
        self.topics: dict[str, TopicState] = {}
        self.partitions = FakePartitions()
        common = (1, self.image, BrokerMetrics(self.metrics), lambda: 0)
        self.cluster = ClusterContext(*common, "c", FakeConsensus())  # type: ignore[arg-type]
        self.logs = LogContext(*common, self.partitions, self.workers, lambda: self.allowance)  # type: ignore[arg-type]

    def configure(self, **fields: object) -> None:
        """Set fields that both contexts have."""
        for name, value in fields.items():
            setattr(self.cluster, name, value)
            setattr(self.logs, name, value)

    def add(self, partition: FakePartition) -> FakePartition:
        self.partitions.by_id[partition.id] = partition
        return partition

    def add_topic(self, name: str, topic_id: int, partitions: int = 1) -> None:
        states = tuple(PartitionState(topic_id, n, (1,), (1,), (), 1, 1, 0) for n in range(partitions))
        self.topics[name] = TopicState(name, topic_id, {}, states)

    def image(self) -> MetadataImage:
        by_id = {topic.topic_id: topic for topic in self.topics.values()}
        return MetadataImage("c", index=9, topics_by_name=self.topics, topics_by_id=by_id)

    def counted(self, name: str) -> dict[tuple[str, ...], float]:
        return {labels: value for s in self.metrics.snapshot() if s.name == name for labels, value in s.samples}


def request(api: apis.Api, message: Message, payload: bytes | bytearray = b"") -> ServiceRequest:
    assert isinstance(message, api.request)
    return ServiceRequest(Peer("127.0.0.1:1", "localhost", 7171), message, memoryview(bytearray(payload)))


@pytest.fixture
def world() -> Iterator[World]:
    world = World()
    yield world
    world.workers.shutdown()


@pytest.fixture
def make_world() -> Iterator[Callable[[], World]]:
    """For several brokers."""
    worlds: list[World] = []

    def make() -> World:
        worlds.append(World())
        return worlds[-1]

    yield make
    for world in worlds:
        world.workers.shutdown()


@pytest.fixture
def fake_partition() -> Callable[..., FakePartition]:
    return FakePartition


@pytest.fixture
def partition(world: World) -> FakePartition:
    return world.add(FakePartition())


@pytest.fixture
def make_partition(world: World) -> Callable[..., FakePartition]:
    return lambda *args, **config: world.add(FakePartition(*args, **config))


@pytest.fixture
def make_request() -> Callable[..., ServiceRequest]:
    return request
