"""The parts of the broker that its services (mostly request handlers) use, as narrow interfaces that tests can fake."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from concurrent.futures import Executor
from typing import Any, Protocol, TypeAlias

import msgspec
from msgspec import field

from flyq.broker.cluster.cluster_clock import ClusterClock
from flyq.broker.cluster.cluster_consensus import Calls
from flyq.broker.cluster.control_plane import RequestConsensus
from flyq.broker.cluster.raft_view import RaftView
from flyq.broker.groups.offsets_logs import OffsetsLogs
from flyq.broker.services.partition_health import Lags
from flyq.broker.telemetry import BrokerMetrics
from flyq.host.clock import SystemClock
from flyq.host.filesystem import Buffer
from flyq.metadata.image.image import MetadataImage
from flyq.model.errors import FlyqError
from flyq.model.ids import PartitionId
from flyq.model.limits import MAX_FETCH_BYTES, MAX_TRANSACTION_TIMEOUT_MS, OFFSETS_RETENTION_MS
from flyq.model.messages.backup import Lineage
from flyq.model.request import Peer
from flyq.model.topic_config import TopicConfig
from flyq.net.client_table import ClientTable
from flyq.raft.interfaces import Consensus
from flyq.records.header import BatchHeader
from flyq.replica.driver import PendingWrite
from flyq.replica.maintenance.compactor import Compactor
from flyq.replica.maintenance.secondary import SecondaryIndexes
from flyq.replica.waiters import Watchers
from flyq.security.validation.isolation import Isolation
from flyq.storage.files.log_types import IndexGap, IndexState, LogDescription
from flyq.storage.log.log import Log
from flyq.storage.segment.details import SegmentDetails

Batches: TypeAlias = list[tuple[int, BatchHeader]]
"""The byte position and header of each batch in a buffer."""


class Appended(Protocol):
    """The offsets that a produce request's records were given."""

    @property
    def base_offset(self) -> int: ...

    @property
    def next_offset(self) -> int: ...

    @property
    def offsets(self) -> Sequence[int]: ...

    @property
    def has_duplicates(self) -> bool: ...


class Read(Protocol):
    """The result of a read: whole batches, and the offset after the last one."""

    @property
    def data(self) -> Buffer: ...

    @property
    def next_offset(self) -> int: ...


class ServedPartition(Protocol):
    """A partition as handlers use it, implemented by `flyq.replica.partition.Partition`."""

    id: PartitionId
    topic: str

    @property
    def damage(self) -> str:
        """Why some or all reads fail, or an empty string if the log is intact."""

    @property
    def config(self) -> TopicConfig: ...

    @property
    def leader_epoch(self) -> int: ...

    @property
    def log(self) -> Log: ...

    @property
    def high_watermark(self) -> int: ...

    @property
    def last_stable_offset(self) -> int:
        """The offset at which `committed` reads end (T7). Other reads end at the high watermark.

        Both kinds of read return batches as stored, including transaction markers and aborted batches.
        """

    @property
    def log_start_offset(self) -> int: ...

    @property
    def log_end_offset(self) -> int: ...

    def check_produce(self, size: int, batches: Batches, acks: int, leader_epoch: int) -> None:
        """Raise the error with which `produce` would now refuse the batches. Nothing is written."""

    def produce(
        self,
        data: memoryview,
        batches: Batches,
        acks: int,
        leader_epoch: int,
        *,
        may_defer: bool = False,
        pending: PendingWrite | None = None,
    ) -> Appended | asyncio.Future[Any]: ...

    def check_read(self, offset: int, leader_epoch: int, last_epoch: int, committed: bool = True) -> int:
        """Raise the error with which `read` would refuse this position. Return the offset at which reading ends."""

    def read(
        self, offset: int, max_bytes: int, leader_epoch: int, last_epoch: int, committed: bool = True
    ) -> Read | asyncio.Future[Any]: ...

    async def read_backwards(
        self, before: int, max_bytes: int, leader_epoch: int, committed: bool = True, peer: Peer | None = None
    ) -> list[Buffer]: ...

    @property
    def watchers(self) -> Watchers:
        """The fetches to notify of the partition's next change. Add one before reading, so that it misses nothing."""

    async def offset_for_timestamp(
        self, timestamp_ms: int, committed: bool = True, peer: Peer | None = None
    ) -> tuple[int, int] | None: ...

    async def delete_records(self, before_offset: int) -> int: ...

    def describe(self) -> LogDescription: ...

    async def segment_details(self, seconds: float, peer: Peer | None = None) -> Mapping[int, SegmentDetails]:
        """Return each segment's details by base offset, counting records for at most `seconds`."""

    def index_state(self) -> IndexState: ...

    async def verify_indexes(
        self, offset: int, max_bytes: int, peer: Peer | None = None
    ) -> tuple[list[IndexGap], int]: ...

    def rebuild_indexes(self) -> int: ...

    @property
    def lease_held(self) -> bool: ...

    def check_restored(self) -> None:
        """Raise `PartitionOffline` while the topic is closed to clients (M11)."""

    def latest_offset(self, committed: bool = True) -> int: ...


class Partitions(Protocol):
    """The partitions that this broker serves, implemented by `flyq.replica.manager.PartitionManager`."""

    @property
    def offline(self) -> Mapping[PartitionId, FlyqError]: ...

    @property
    def partitions(self) -> Iterable[ServedPartition]: ...

    def get(self, partition_id: PartitionId) -> ServedPartition:
        """Return a partition that this broker leads."""

    def local(self, partition_id: PartitionId) -> ServedPartition:
        """Return a partition that this broker leads or follows."""

    async def wait_applied(self, timeout: float) -> None:
        """Wait until all metadata changes so far have taken effect on this broker's partitions."""

    async def wait_until_serving(self, partition_ids: Sequence[PartitionId], timeout: float) -> None: ...

    async def wait_until_removed(self, partition_ids: Sequence[PartitionId], timeout: float) -> None: ...


class AllPartitions:
    """Implements `Partitions` for ordinary topics together with the logs of committed group offsets."""

    def __init__(self, topics: Partitions, offsets: OffsetsLogs) -> None:
        self._topics = topics
        self._offsets = offsets

    @property
    def offline(self) -> Mapping[PartitionId, FlyqError]:
        """The offline partitions of ordinary topics."""
        return self._topics.offline

    @property
    def partitions(self) -> Iterable[ServedPartition]:
        """The partitions of ordinary topics."""
        return self._topics.partitions

    def get(self, partition_id: PartitionId) -> ServedPartition:
        """Return the offsets log with this id, or else the partition if this broker leads it."""
        return self._offsets.get(partition_id) or self._topics.get(partition_id)

    def local(self, partition_id: PartitionId) -> ServedPartition:
        """Return the offsets log with this id, or else the partition if this broker leads or follows it."""
        return self._offsets.get(partition_id) or self._topics.local(partition_id)

    async def wait_applied(self, timeout: float) -> None:
        """See `Partitions`."""
        await self._topics.wait_applied(timeout)

    async def wait_until_serving(self, partition_ids: Sequence[PartitionId], timeout: float) -> None:
        """See `Partitions`."""
        await self._topics.wait_until_serving(partition_ids, timeout)

    async def wait_until_removed(self, partition_ids: Sequence[PartitionId], timeout: float) -> None:
        """See `Partitions`."""
        await self._topics.wait_until_removed(partition_ids, timeout)


class BrokerContext(msgspec.Struct):
    """The dependencies of every service. `image` returns the latest applied metadata."""

    broker_id: int
    image: Callable[[], MetadataImage]
    metrics: BrokerMetrics
    wall_ms: Callable[[], int]


class ClusterContext(BrokerContext):
    """For services that describe the cluster or change its metadata."""

    cluster_id: str
    consensus: Consensus
    advertised: tuple[str, int] | None = None
    topic_defaults: dict[str, str] = {}
    make_room: Callable[[], bool] = lambda: False
    """Releases the disk reserve (space set aside in advance) when the disk is full, so that a command that frees space
    can be written (S7). The call blocks."""
    disk_full: Callable[[], Awaitable[str]] | None = None
    """Returns why this broker refuses records for lack of space, or an empty string (S7)."""
    raft: RaftView | None = None
    """None on a standalone broker, as are `peer_calls` and `consensus_until`."""
    peer_calls: Calls | None = None
    consensus_until: Callable[[float], RequestConsensus] | None = None
    """Returns the consensus interface for a request with the given deadline. Call it through `within`."""
    max_transaction_timeout_ms: int = MAX_TRANSACTION_TIMEOUT_MS
    offsets_retention_ms: int = OFFSETS_RETENTION_MS
    monotonic: Callable[[], float] = lambda: asyncio.get_running_loop().time()
    """The clock of leases, in seconds."""
    lineage: Lineage | None = None
    cluster_clock: ClusterClock = field(default_factory=lambda: ClusterClock(SystemClock()))
    """The clock of credentials."""
    clients: ClientTable = field(default_factory=ClientTable)
    slow_cause: Callable[[int], str] = lambda broker_id: ""
    """See `ControlPlane.slow_cause`."""
    created_since_0_9: bool = False
    """Whether the cluster is known never to have run an earlier release, so that it needs no rollback to one."""

    def within(self, deadline: float | None) -> RequestConsensus:
        """Return the consensus interface to use for a request that times out at `deadline` (event loop time)."""
        return self.consensus if self.consensus_until is None or deadline is None else self.consensus_until(deadline)


class LogContext(BrokerContext):
    """For services that use this broker's replicas. `workers` run CPU-bound and blocking work."""

    partitions: Partitions
    workers: Executor
    response_size_limit: Callable[[], int] = lambda: MAX_FETCH_BYTES
    """The current size limit of one response, in bytes."""
    secondary: SecondaryIndexes | None = None
    compactor: Compactor | None = None
    health: Callable[[], list[str]] = list
    """The reasons why the broker is unhealthy."""
    follower_lag: Callable[[PartitionId], Lags] = lambda _: {}
    new_replica_problems: Callable[[PartitionId], Mapping[int, str]] = lambda _: {}
    """On the leader, maps each replica that a reassignment is adding and that is not yet in the ISR to the reason why
    it is stuck, or to an empty string if it is not stuck."""
    when_flushed: Callable[[PartitionId, int, Callable[[], None]], Callable[[], None]] | None = None
    """Registers a callback for when a partition is flushed up to an offset; see `FlushWatch.add`."""
    isolation: Isolation = field(default_factory=Isolation)
    """Runs third-party record validators."""
    lease_held: Callable[[], bool] = lambda: True
    """Whether this broker holds its leader lease (L9)."""
    offset_listed: Callable[[PartitionId, Peer, int, int], None] = lambda *_: None
    """Called with `AT_EARLIEST` or `AT_LATEST` and the result, when a client has looked that offset up."""
    follower_reads: bool = False
    """Whether leaders redirect consumers to the followers in their racks (C4)."""
    reaches_cluster: Callable[[], bool] = lambda: True
    """Whether this broker holds its lease and reaches every unfenced broker."""
