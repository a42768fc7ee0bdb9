"""The parts of the broker that its services (mostly request handlers) use, as narrow interfaces that tests can fake.

A dependency has no default, so that leaving one out cannot turn a check off.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from concurrent.futures import Executor

import msgspec

from flyq.broker.cluster.cluster_clock import ClusterClock
from flyq.broker.cluster.cluster_consensus import Calls
from flyq.broker.cluster.control_plane import RequestConsensus
from flyq.broker.cluster.raft_view import RaftView
from flyq.broker.services.partition_health import Lags
from flyq.broker.services.served_partitions import Partitions
from flyq.broker.telemetry import BrokerMetrics
from flyq.metadata.image.image import MetadataImage
from flyq.model.ids import PartitionId
from flyq.model.messages.backup import Lineage
from flyq.model.messages.remote import VerifyRemoteLogResponse
from flyq.model.request import Peer
from flyq.net.client_table import ClientTable
from flyq.raft.interfaces import Consensus
from flyq.registry.decoder import RecordDecoder
from flyq.replica.demotion.delay_report import Suspension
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
    advertised: tuple[str, int] | None
    topic_defaults: dict[str, str]
    make_room: Callable[[], bool]
    """Releases the disk reserve (space set aside in advance) when the disk is full, so that a command that frees space
    can be written (S7). The call blocks."""
    disk_full: Callable[[], Awaitable[str]]
    """Returns why this broker refuses records for lack of space, or an empty string (S7)."""
    raft: RaftView
    peer_calls: Calls | None
    """None on a standalone broker, as is `consensus_until`."""
    consensus_until: Callable[[float], RequestConsensus] | None
    """Returns the consensus interface for a request with the given deadline. Call it through `within`."""
    max_transaction_timeout_ms: int
    offsets_retention_ms: int
    monotonic: Callable[[], float]
    """The clock of leases, in seconds."""
    lineage: Lineage | None
    cluster_clock: ClusterClock
    """The clock of credentials."""
    clients: ClientTable
    slow_cause: Callable[[int], str]
    """See `ControlPlane.slow_cause`."""
    suspension: Callable[[int], Suspension | None]
    suspend_demotion: Callable[[int, float], Awaitable[None]]
    """See the methods of `ControlPlane`."""
    metadata_may_be_behind: Callable[[], bool]
    """See `ControlPlane.metadata_may_be_behind`."""
    agree_on_store: Callable[[bool], Awaitable[str]] | None
    """See `TieredStorage.agree_on_store`. None without `storage.remote_url`."""

    def within(self, deadline: float | None) -> RequestConsensus:
        """Return the consensus interface to use for a request that times out at `deadline` (event loop time)."""
        return self.consensus if self.consensus_until is None or deadline is None else self.consensus_until(deadline)


class LogContext(BrokerContext):
    """For services that use this broker's replicas. `workers` run CPU-bound and blocking work."""

    partitions: Partitions
    workers: Executor
    response_size_limit: Callable[[], int]
    """The current size limit of one response, in bytes."""
    secondary: SecondaryIndexes
    compactor: Compactor
    health: Callable[[], list[str]]
    """The reasons why the broker is unhealthy."""
    follower_lag: Callable[[PartitionId], Lags]
    new_replica_problems: Callable[[PartitionId], Mapping[int, str]]
    """On the leader, maps each replica that a reassignment is adding and that is not yet in the ISR to the reason why
    it is stuck, or to an empty string if it is not stuck."""
    when_flushed: Callable[[PartitionId, int, Callable[[], None]], Callable[[], None]]
    """Registers a callback for when a partition is flushed up to an offset; see `FlushWatch.add`."""
    isolation: Isolation
    """Runs third-party record validators."""
    decoder: RecordDecoder
    lease_held: Callable[[], bool]
    """Whether this broker holds its leader lease (L9)."""
    verify_remote_log: Callable[[PartitionId, int], Awaitable[VerifyRemoteLogResponse]]
    """See `Verifier.verify`."""
    follower_reads: bool
    """Whether leaders redirect consumers to the followers in their racks (C4)."""
    reaches_cluster: Callable[[], bool]
    """Whether this broker holds its lease and reaches every unfenced broker."""
    offset_listed: Callable[[PartitionId, Peer, int, int], int]
    """Called with `AT_EARLIEST` or `AT_LATEST` and the result of that lookup. Returns the offset to respond with."""
    on_queue_event: Callable[[str, str], None]
    """Reports to operators that a share group loses or skips records. It receives the event's text and topic."""
