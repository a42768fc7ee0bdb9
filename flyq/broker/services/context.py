"""The parts of the broker that its services (mostly request handlers) use, as narrow interfaces that tests can fake."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from concurrent.futures import Executor

import msgspec
from msgspec import field

from flyq.broker.cluster.cluster_clock import ClusterClock
from flyq.broker.cluster.cluster_consensus import Calls
from flyq.broker.cluster.control_plane import RequestConsensus
from flyq.broker.cluster.raft_view import RaftView
from flyq.broker.services.partition_health import Lags
from flyq.broker.services.served_partitions import Partitions
from flyq.broker.telemetry import BrokerMetrics
from flyq.host.clock import SystemClock
from flyq.metadata.image.image import MetadataImage
from flyq.model.ids import PartitionId
from flyq.model.limits import MAX_FETCH_BYTES, MAX_TRANSACTION_TIMEOUT_MS, OFFSETS_RETENTION_MS
from flyq.model.messages.backup import Lineage
from flyq.model.request import Peer
from flyq.net.client_table import ClientTable
from flyq.raft.interfaces import Consensus
from flyq.replica.maintenance.compactor import Compactor
from flyq.replica.maintenance.secondary import SecondaryIndexes
from flyq.security.validation.isolation import Isolation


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
