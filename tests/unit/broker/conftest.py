"""Small fakes of the request handlers' dependencies."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from flyq.broker.telemetry import BrokerMetrics
from flyq.metadata.image.image import MetadataImage, PartitionState, TopicState
from flyq.model.errors import FlyqError, UnknownTopicId
from flyq.model.ids import PartitionId
from flyq.model.limits import MAX_FETCH_BYTES
from flyq.model.messages.core import Message
from flyq.model.request import Peer, ServiceRequest
from flyq.protocol import apis
from flyq.telemetry.metrics import Metrics
from tests.support.brokers.contexts import Contexts
from tests.support.brokers.fake_partition import FakePartition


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
        contexts = Contexts(self.image, BrokerMetrics(self.metrics))
        self.cluster = contexts.cluster(FakeConsensus())
        self.logs = contexts.logs(self.partitions, self.workers, response_size_limit=lambda: self.allowance)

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
