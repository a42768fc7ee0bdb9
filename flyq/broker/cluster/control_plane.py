"""The control plane: a broker's Raft node, the metadata that it applies, and the broker's registration."""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Mapping, Sequence, Set
from typing import NamedTuple, Protocol

from flyq.broker.cluster.cluster_consensus import Calls
from flyq.broker.cluster.disk_monitor import DiskMonitor
from flyq.broker.cluster.metadata_watch import Follower, MetadataListener, MetadataWatch, RecordTypes
from flyq.broker.cluster.peer_dispatcher import CallHandler
from flyq.broker.cluster.proposals import Proposals
from flyq.broker.cluster.raft_view import RaftView, StandaloneRaftView
from flyq.broker.cluster.registrar import BrokerRegistrar
from flyq.host.clock import Clock
from flyq.host.filesystem import FileSystem
from flyq.metadata.commands.commands import BrokerEndpoint, Command
from flyq.metadata.machine import MetadataMachine
from flyq.model.errors import FlyqError
from flyq.raft.interfaces import Applied, Consensus
from flyq.raft.standalone import StandaloneNode
from flyq.raft.store.store import mark_standalone
from flyq.replica.core.lease import Lease
from flyq.replica.demotion.delay_report import Suspension
from flyq.replica.driver import FrameSender
from flyq.replica.liveness.connectivity import Connectivity
from flyq.replica.liveness.disk_state import DiskWaits
from flyq.replica.manager import PartitionManager
from flyq.replica.peers.calls import Method
from flyq.storage.datadir.directory import translate_os_errors
from flyq.storage.manager import LogManager, OpenReport


class RequestConsensus(Protocol):
    """Consensus operations bounded by the deadline of one request."""

    async def propose(self, command: bytes) -> Applied: ...

    async def barrier(self) -> int: ...


class ControlPlaneContext(NamedTuple):
    """What a control plane needs from its broker.

    `on_failure` stops the broker, and `make_room` frees the disk space that is reserved for when the disk is full.
    """

    fs: FileSystem
    clock: Clock
    data_dir: str
    cluster_id: str
    broker_id: int
    logs: LogManager
    on_failure: Callable[[FlyqError], None]
    make_room: Callable[[], bool]
    disk_full: Callable[[], bool]
    on_journal_sync: Callable[[float], None]
    """Called with the seconds that each write to the metadata journal took."""
    write_refused: Callable[[str], None]
    """Marks the disk as full, without releasing the reserved space."""
    client_bytes: Callable[[], tuple[float, float]]
    """Returns the running totals of the bytes that clients have produced and fetched."""
    auto_demote: bool


class ConnectionCounts(NamedTuple):
    """Counts of expected brokers (including this one), connected peers, and connections that failed identity checks."""

    brokers: int
    connected: int
    refused: int


class ControlPlane(ABC):
    """The base class of control planes. Its default methods suit a broker without peers.

    The broker starts it with `start`, `follow`, `join` and `attach`, and stops it with `leave` and `stop`.
    """

    consensus: Consensus
    submit: Callable[[bytes], Awaitable[Applied]]
    """Like `consensus.propose`, but where possible it returns a future, which needs no task. It may raise at once."""
    raft: RaftView
    frames: FrameSender | None = None
    calls: Calls | None = None
    consensus_until: Callable[[float], RequestConsensus] | None = None
    """Given a deadline in event loop time, returns consensus operations that time out at that deadline."""
    _watch: MetadataWatch
    _proposals: Proposals
    _disk_monitor: DiskMonitor

    def __init__(self, context: ControlPlaneContext) -> None:
        self._context = context
        self._raft_dir = f"{context.data_dir}/raft"
        self.machine = MetadataMachine(context.cluster_id)
        self._partitions: PartitionManager | None = None
        """None until `attach`, because the partitions are built from the metadata that this object loads."""

    async def start(self) -> None:
        """Load the metadata and start Raft (B1). Raises `ConfigError` and the errors of `Consensus.start`."""
        await self.consensus.start()
        self._watch.started()

    def follow(self, logs: Follower) -> None:
        """Pass every metadata change to the recovered logs."""
        self._watch.follow(logs)

    def attach(self, partitions: PartitionManager) -> None:
        """Pass the changes to `partitions` instead, with the frames from other brokers, which were dropped so far."""
        self._watch.follow(partitions)
        self._partitions = partitions

    def _disk_waits(self) -> DiskWaits:
        return DiskWaits() if self._partitions is None else self._partitions.disk_waits()

    def add_listener(self, listener: MetadataListener, ignores: RecordTypes = frozenset()) -> None:
        """See `MetadataWatch.add_listener`."""
        self._watch.add_listener(listener, ignores)

    @abstractmethod
    async def join(self, endpoints: Mapping[str, BrokerEndpoint], rack: str | None, report: OpenReport) -> Lease | None:
        """Register this run (incarnation) of the broker with the cluster (B1), and raise the feature level (M9).

        Returns the lease that the broker needs to act as a leader, or None if there are no other brokers.
        """

    def propose(self, command: Command) -> None:
        """Propose a command without waiting for the result (R6)."""
        self._proposals(command)

    def serve(self, method: Method, handler: CallHandler) -> None:  # noqa: B027
        """Route calls from other brokers to `handler`."""

    def flushed(self, seconds: float) -> None:
        """Record how long the flush of a partition log took, to detect a slow disk (B6)."""
        self._disk_monitor.detector.write_finished(seconds)

    def _journal_flushed(self, seconds: float) -> None:
        self._context.on_journal_sync(seconds)
        self.flushed(seconds)

    def disk_stalled(self) -> bool:
        """Whether this broker has found its disk hung or very slow (B6)."""
        return self._disk_monitor.detector.stalled

    def slow_reads(self) -> bool:
        """Whether reads for clients are hung or very slow (B6)."""
        return self._disk_monitor.reads.slow

    def slow_cause(self, broker_id: int) -> str:
        """The likely reason why a broker is slow, or an empty string if it is not (B13)."""
        return ""

    def suspension(self, broker_id: int) -> Suspension | None:
        """The suspension of a broker's automatic demotion, if it has one and that setting is on (B15)."""
        return None

    async def suspend_demotion(self, broker_id: int, seconds: float) -> None:  # noqa: B027
        """Suspend a broker's automatic demotion for an operator, and notify the other brokers (B15)."""

    def announce_stop(self) -> Set[int]:
        """Have demoted brokers readmitted in this one's place, and return those that it must still wait for (B16)."""
        return frozenset()

    def metadata_may_be_behind(self) -> bool:
        """Whether this broker has a reason to doubt that its metadata is current (M22)."""
        return False

    def has_successors(self) -> bool:
        """Whether another broker can take over the partitions that this one leads."""
        return False

    async def leave(self, timeout: float) -> None:  # noqa: B027
        """Notify the other brokers that this one is stopping, after its partitions have new leaders (B4)."""

    async def stop(self) -> None:
        """Stop Raft; idempotent."""
        await self._proposals.stop()
        await self.consensus.stop()

    def not_ready(self) -> Sequence[str]:
        """The reasons why the broker cannot serve as a member of its cluster."""
        return ()

    def differing_brokers(self) -> Mapping[int, int]:
        """The brokers whose metadata differs from this broker's, each with the Raft index of the comparison (M13)."""
        return {}

    def awaited_voters(self) -> Sequence[int]:
        """The brokers that `flyq admin cluster grow` has named, but that do not vote yet."""
        return ()

    def connectivity(self) -> Connectivity:
        """The state of the links to other brokers (B7)."""
        return Connectivity()

    def link_problems(self) -> Sequence[tuple[str, str]]:
        """The reason code and description of each link that is down or slow (B7)."""
        return ()

    def connection_counts(self) -> ConnectionCounts:
        return ConnectionCounts(1, 0, 0)


class StandaloneControlPlane(ControlPlane):
    """A cluster of one. It has no heartbeats and no lease, so a pause never fences the broker."""

    def __init__(self, context: ControlPlaneContext) -> None:
        super().__init__(context)
        self.consensus = node = StandaloneNode(
            context.fs,
            self._raft_dir,
            self.machine,
            cluster_id=context.cluster_id,
            on_failure=context.on_failure,
            node_id=context.broker_id,
            # If this broker has partitions, an empty raft/ directory means that the metadata was lost (RF18).
            create=not context.logs.owned,
            clock=context.clock,
            on_sync=self._journal_flushed,
            on_full=lambda: context.write_refused("the metadata journal cannot be written"),
        )
        self.submit = node.submit
        self._disk_monitor = DiskMonitor(node, context.clock, lambda: self.machine.image, self._disk_waits, None)
        self.raft = StandaloneRaftView(node)
        self._watch = MetadataWatch(node, self.machine, context.broker_id, context.on_failure)
        self._proposals = Proposals(node.propose)

    def follow(self, logs: Follower) -> None:
        super().follow(logs)
        self._disk_monitor.start(self._context.disk_full, self._context.logs.incarnation_tracker.incarnation)

    async def stop(self) -> None:
        await self._disk_monitor.stop()
        await super().stop()

    async def start(self) -> None:
        await super().start()
        data_dir = self._context.data_dir
        with translate_os_errors(f"marking {data_dir} as standalone", data_dir):
            await asyncio.to_thread(mark_standalone, self._context.fs, data_dir)

    async def join(self, endpoints: Mapping[str, BrokerEndpoint], rack: str | None, report: OpenReport) -> Lease | None:
        context = self._context
        registrar = BrokerRegistrar(
            context.logs,
            context.broker_id,
            lambda: self.machine.image,
            context.clock,
            self.consensus.propose,
            make_room=context.make_room,
            retry_errors=False,
        )
        await registrar.join(endpoints, rack, report)
        self._watch.registered(context.logs.incarnation_tracker)
        await registrar.raise_level()
        return None
