"""What handlers need of the rest of the broker, as narrow protocols: a handler can be tried against small fakes."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import Executor
from typing import Any, Protocol, TypeAlias

import msgspec
from msgspec import field

from flyq.broker.cluster.raft_view import RaftView
from flyq.broker.groups.driver import GroupDriver
from flyq.broker.monitoring.health_partitions import Lags
from flyq.broker.telemetry import BrokerMetrics
from flyq.host.filesystem import Buffer
from flyq.metadata.image.image import MetadataImage
from flyq.model.errors import FlyqError
from flyq.model.ids import PartitionId
from flyq.model.limits import MAX_FETCH_BYTES
from flyq.model.topic_config import TopicConfig
from flyq.raft.interfaces import Applied, Consensus
from flyq.records.header import BatchHeader
from flyq.replica.maintenance.compactor import Compactor
from flyq.replica.maintenance.secondary import SecondaryIndexes
from flyq.security.validation.isolation import Isolation
from flyq.storage.files.log_types import IndexGap, IndexState, LogDescription
from flyq.storage.segment.details import SegmentDetails

Batches: TypeAlias = list[tuple[int, BatchHeader]]


class Appended(Protocol):
    """Where a produce request's records went."""

    @property
    def base_offset(self) -> int: ...

    @property
    def next_offset(self) -> int: ...

    @property
    def offsets(self) -> Sequence[int]: ...


class Read(Protocol):
    """Whole batches and the offset behind them."""

    @property
    def data(self) -> Buffer: ...

    @property
    def next_offset(self) -> int: ...


class ServedPartition(Protocol):
    """A partition as handlers use it; `flyq.replica.partition.Partition` is the real one."""

    id: PartitionId
    topic: str

    @property
    def damage(self) -> str:
        """Why reads of some offsets fail, or why nothing is served; empty = no damage."""

    @property
    def config(self) -> TopicConfig: ...

    @property
    def leader_epoch(self) -> int: ...

    @property
    def high_watermark(self) -> int: ...

    @property
    def log_start_offset(self) -> int: ...

    @property
    def log_end_offset(self) -> int: ...

    def produce(
        self, data: memoryview, batches: Batches, acks: int, leader_epoch: int
    ) -> Appended | asyncio.Future[Any]: ...

    def read(self, offset: int, max_bytes: int, leader_epoch: int, last_epoch: int) -> Read | asyncio.Future[Any]: ...

    async def read_backwards(self, before: int, max_bytes: int, leader_epoch: int) -> list[Buffer]: ...

    def when_readable(self, offset: int, wake: Callable[[], None]) -> Callable[[], None]: ...

    async def offset_for_timestamp(self, timestamp_ms: int) -> tuple[int, int] | None: ...

    async def delete_records(self, before_offset: int) -> int: ...

    def describe(self) -> LogDescription: ...

    async def segment_details(self, seconds: float) -> Mapping[int, SegmentDetails]: ...

    def index_state(self) -> IndexState: ...

    async def verify_indexes(self, offset: int, max_bytes: int) -> tuple[list[IndexGap], int]: ...

    def rebuild_indexes(self) -> int: ...

    @property
    def lease_held(self) -> bool: ...

    def latest_offset(self) -> int: ...


class Partitions(Protocol):
    """The partitions that this broker serves; `flyq.replica.manager.PartitionManager` is the real one."""

    @property
    def offline(self) -> Mapping[PartitionId, FlyqError]: ...

    @property
    def partitions(self) -> Iterable[ServedPartition]: ...

    def get(self, partition_id: PartitionId) -> ServedPartition: ...

    def local(self, partition_id: PartitionId) -> ServedPartition: ...

    async def wait_applied(self, timeout: float) -> None: ...

    async def wait_until_serving(self, partition_ids: Sequence[PartitionId], timeout: float) -> None: ...

    async def wait_until_gone(self, partition_ids: Sequence[PartitionId], timeout: float) -> None: ...


class PeerCalls(Protocol):
    """Calls to other brokers; `flyq.replica.peers.network.PeerNetwork` is the real one."""

    async def call(
        self, peer: int, method: int, body: bytes, payload: Sequence[Buffer] = (), *, timeout: float
    ) -> tuple[bytes, memoryview]:
        """Raises what the peer answers; `BrokerUnreachable` (nothing was sent); `OutcomeUnknown` or `RequestTimedOut`
        (sent, no answer)."""
        ...


class Bounded(Protocol):
    """Consensus for one request, which has an end."""

    async def propose(self, command: bytes) -> Applied: ...

    async def barrier(self) -> int: ...


class Services(msgspec.Struct):
    """One broker's parts. `image` gives the newest applied metadata; `answer_allowance` the bytes that one answer may
    have now; `workers` run what costs CPU or waits for a disk; `wall_ms` is the clock's time."""

    broker_id: int
    cluster_id: str
    image: Callable[[], MetadataImage]
    partitions: Partitions
    consensus: Consensus
    metrics: BrokerMetrics
    workers: Executor
    wall_ms: Callable[[], int]
    advertised: tuple[str, int] | None = None
    topic_defaults: dict[str, str] = {}
    max_payload: int = 0
    answer_allowance: Callable[[], int] = lambda: MAX_FETCH_BYTES
    make_room: Callable[[], bool] = lambda: False
    """Blocks: give the ballast of a full disk free for commands that free space (S7)."""
    secondary: SecondaryIndexes | None = None
    """The secondary indexes of this broker's replicas; None = there are none."""
    health: Callable[[], list[str]] = list
    """Why the broker needs attention."""
    follower_lag: Callable[[PartitionId], Lags] = lambda _: {}
    """How far the followers of a partition are that this broker leads; nothing for others."""
    when_flushed: Callable[[PartitionId, int, Callable[[], None]], Callable[[], None]] | None = None
    """See `FlushWatch.add`; None = nobody measures it."""
    raft: RaftView | None = None
    """None = a group of one."""
    peer_calls: PeerCalls | None = None
    """The way to other brokers; None = there are none."""
    compactor: Compactor | None = None
    """Compacts the logs of topics; None = this broker does not."""
    groups: GroupDriver | None = None
    """Members and commits of consumer groups; None = this broker takes none."""
    isolation: Isolation = field(default_factory=Isolation)
    """Runs validators that are not FlyQ's own."""
    bounded: Callable[[float], Bounded] | None = None
    """Consensus with a deadline (the loop's time); None = it takes no time to speak of."""

    def within(self, deadline: float | None) -> Bounded:
        """Consensus for a request that ends at `deadline`."""
        return self.consensus if self.bounded is None or deadline is None else self.bounded(deadline)
