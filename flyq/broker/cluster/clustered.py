"""The control plane of a cluster member: its Raft node, heartbeats and peer network (B1, B4, B5)."""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Awaitable, Mapping, Sequence, Set
from functools import partial
from typing import NamedTuple, Protocol

from flyq.broker.cluster.cluster_consensus import Calls, ClusterConsensus
from flyq.broker.cluster.control_plane import ConnectionCounts, ControlPlane, ControlPlaneContext
from flyq.broker.cluster.controller_calls import ControllerCalls
from flyq.broker.cluster.disk_monitor import DiskMonitor
from flyq.broker.cluster.link_monitor import LinkMonitor
from flyq.broker.cluster.link_queries import LinkQueries
from flyq.broker.cluster.membership import Membership
from flyq.broker.cluster.metadata_check import (
    MetadataCheck,
    RecentImages,
    check_metadata_not_marked_differing,
    mark_metadata_differs,
)
from flyq.broker.cluster.metadata_watch import COMMIT_RECORDS, MetadataWatch
from flyq.broker.cluster.peer_addresses import PeerAddresses, PeerTable
from flyq.broker.cluster.peer_dispatcher import CallHandler, CallResponse, PeerDispatcher
from flyq.broker.cluster.pending_growth import PendingGrowth
from flyq.broker.cluster.proposals import Proposals
from flyq.broker.cluster.raft_view import ClusterRaftView
from flyq.broker.cluster.registrar import BrokerRegistrar
from flyq.broker.cluster.slow_broker_monitor import SlowBrokerMonitor
from flyq.broker.cluster.voter_check import VoterCheck
from flyq.metadata.commands.commands import BrokerEndpoint, FenceBroker, encode_command
from flyq.metadata.controller.roster import check_not_removed
from flyq.metadata.image.image import MetadataImage
from flyq.model.errors import CorruptState, FlyqError, NotAvailable
from flyq.model.feature_levels import BASE_LEVEL
from flyq.net.peer.transport import Refusal, Transport
from flyq.raft.interfaces import Applied
from flyq.raft.journal_format import RESTORE_ADVICE
from flyq.raft.machine_types import RaftConfig
from flyq.raft.node import ClusterNode
from flyq.replica.core.lease import Lease
from flyq.replica.demotion.delay_report import Suspension
from flyq.replica.driver import FrameSender, ReplicationDriver
from flyq.replica.liveness.connectivity import Connectivity
from flyq.replica.liveness.sessions import SESSION_SECONDS
from flyq.replica.manager import PartitionManager
from flyq.replica.peers.calls import Method
from flyq.storage.datadir.directory import have_voters_changed, raise_directory_format
from flyq.storage.datadir.incarnation import IncarnationTracker
from flyq.storage.datadir.metadata_index import ACCEPT_OLDER_FILE
from flyq.storage.manager import OpenReport

_log = logging.getLogger("flyq.broker")

REGISTER_SECONDS = 5.0
"""The timeout of one registration attempt. After it, the reason is logged and the broker retries."""
PROPOSAL_SECONDS = 5.0
"""The timeout of a background Raft proposal. The proposer tries again if the change is still needed."""

FIRST_HEARTBEAT_SECONDS = 2.0
"""How long startup waits for the first heartbeat response."""
UNFENCED_WAIT_SECONDS = 3 * SESSION_SECONDS
"""How long a broker waits for the feature level before it fences itself. Brokers that are down must be fenced first,
or one of them could be left as the only member of an ISR."""

_AUTHENTICATION_FAILURES = (Refusal.TLS, Refusal.IDENTITY, Refusal.CLUSTER, Refusal.DUPLICATE)


class RaftTransport(Transport, PeerTable, Protocol):
    """The transport of Raft messages."""


class Network(Calls, FrameSender, PeerTable, Protocol):
    """Frames and calls between brokers. Implemented by `flyq.replica.peers.network.PeerNetwork`."""

    async def start(self, receiver: PeerDispatcher) -> None: ...

    async def stop(self) -> None: ...

    def connected(self, peer: int) -> bool: ...

    @property
    def refused(self) -> Counter[Refusal]: ...


class ClusterParts(NamedTuple):
    """The founding voters, the transports, and this broker's own `peer` and `raft` endpoints."""

    voters: tuple[int, ...]
    raft: RaftTransport
    network: Network
    control: Network
    """Calls on the control channel of `raft` (B10)."""
    endpoints: Mapping[str, BrokerEndpoint]


class ClusterControlPlane(ControlPlane):
    """The control plane of a Raft voter, or of an observer, which replicates the metadata but does not vote."""

    def __init__(self, context: ControlPlaneContext, parts: ClusterParts) -> None:
        super().__init__(context)
        self._parts = parts
        self._broker_id = context.broker_id
        self._voter_check = VoterCheck(context.fs, context.data_dir, context.cluster_id, self._broker_id, parts.voters)
        self._node = ClusterNode(
            context.fs,
            self._raft_dir,
            self.machine,
            parts.raft,
            cluster_id=context.cluster_id,
            config=RaftConfig(
                node_id=context.broker_id, voters=parts.voters, observer=context.broker_id not in parts.voters
            ),
            on_failure=context.on_failure,
            incarnation=context.logs.incarnation_tracker.incarnation,
            clock=context.clock,
            raise_format=partial(raise_directory_format, context.fs, context.data_dir),
            on_sync=self._journal_flushed,
            on_full=lambda: asyncio.get_running_loop().run_in_executor(None, self._release_reserve),
        )
        self._node.set_roster(())
        self._controller_calls = ControllerCalls(parts.network, parts.control)
        self._consensus = ClusterConsensus(self._node, self._controller_calls, self._image, context.make_room)
        self.consensus = self._consensus
        self.submit = self._consensus.propose
        self._metadata_check = self._new_metadata_check()
        raft = self.raft = ClusterRaftView(self._node, self._image, self.differing_brokers, self._consensus.query)
        self._growth = PendingGrowth(context, self._node, self.machine, raft)
        transports: dict[str, PeerTable] = {"peer": parts.network, "raft": parts.raft}
        self._addresses = PeerAddresses(self._node, parts.voters, transports, parts.network, self._image)
        self.frames = parts.network
        self.calls = parts.network
        self.consensus_until = self._consensus.within
        self._watch = MetadataWatch(
            self._node, self.machine, self._broker_id, context.on_failure, self._on_peer_incarnation
        )
        self._proposals = Proposals(lambda command: self._propose(command, PROPOSAL_SECONDS))
        self._controller_proposals = Proposals(self._consensus.propose_locally)
        self._link_queries = LinkQueries(parts.control, context.clock, self.connectivity, self._peer_link_full)
        self._links = LinkMonitor(self._node, self._link_queries.tick, self._image, self._controller_proposals)
        self._membership = Membership(
            self._node,
            parts.network,
            context.clock,
            self._image,
            self._controller_proposals,
            check_links=self._links.check,
            more_routes=lambda leader: [parts.control] if self.connectivity().peer_port_delivers(leader) else [],
        )
        self._disk_monitor = DiskMonitor(self._node, context.clock, self._image, self._disk_waits, self._proposals)
        self._slow_brokers = SlowBrokerMonitor(
            context, self._node, parts.control, self.connectivity, self._replication, self._proposals
        )
        self._dispatcher = PeerDispatcher(self._peer_refused)
        self._describe_quorum = raft.handle_describe_quorum
        self._lease: Lease | None = None
        self._registrar: BrokerRegistrar | None = None
        self._joined = self._started = False

    def _image(self) -> MetadataImage:
        return self.machine.image

    @property
    def _other_voters(self) -> list[int]:
        return [voter for voter in self._node.voters if voter != self._broker_id]

    @property
    def _observer(self) -> bool:
        return self._broker_id not in self._node.voters

    def _new_metadata_check(self) -> MetadataCheck:
        context, parts = self._context, self._parts
        images = RecentImages(lambda: (self._node.driver.applied, self.machine.image))
        self._node.subscribe(images.on_applied, images.on_restored)
        store = partial(mark_metadata_differs, context.fs, context.data_dir)
        return MetadataCheck(
            self._broker_id, lambda: self._node.voters, images, parts.network, context.clock, store, context.on_failure
        )

    # -- start ----------------------------------------------------------------------------------------------

    async def start(self) -> None:
        """Start Raft and the peer network. The broker now runs Raft, but replicates topics only after `join` (B1)."""
        context = self._context
        await asyncio.to_thread(self._check_journal_exists)
        # Refuse to start if an earlier run found that this broker's metadata differs from the voters'.
        await asyncio.to_thread(check_metadata_not_marked_differing, context.fs, context.data_dir)
        # Refuse a voter list that was edited by hand (RF21).
        await asyncio.to_thread(self._voter_check.check_directory)
        control = PeerDispatcher(self._peer_refused)
        await self._parts.control.start(control)
        await super().start()
        self._started = True
        if self._lacks_data():
            _log.warning("%s", _describe_missing_data(context.data_dir))
        self.add_listener(self._metadata_changed, ignores=COMMIT_RECORDS)
        self._update_peers(self.machine.image)
        if self._voter_check.confirmed:
            await asyncio.to_thread(self._voter_check.store)
        self._serve_calls(control)
        await self._parts.network.start(self._dispatcher)
        self._membership.start()
        self._metadata_check.start()
        self._addresses.start()

    def _serve_calls(self, control: PeerDispatcher) -> None:
        self.serve(Method.HEARTBEAT, self._handle_heartbeat)
        self.serve(Method.COMPARE_METADATA, self._metadata_check.respond)
        self.serve(Method.DESCRIBE_PEERS, self._addresses.respond)
        control.serve(Method.HEARTBEAT, self._handle_repeated_heartbeat)
        control.serve(Method.DESCRIBE_LINKS, self._link_queries.respond)
        control.serve(Method.REPORT_DELAYS, self._controller_calls.for_members(self._slow_brokers.respond))
        on_both: dict[Method, CallHandler] = {
            Method.PROPOSE: self._consensus.handle_propose,
            Method.BARRIER: self._consensus.handle_barrier,
            Method.DESCRIBE_QUORUM: self._describe_quorum,
        }
        for method, handler in on_both.items():
            self.serve(method, handler)
            control.serve(method, self._controller_calls.for_members(handler))

    def _check_journal_exists(self) -> None:
        """A broker that has partitions, and has always been the only voter, must have a Raft journal. Blocks."""
        context, journal = self._context, f"{self._raft_dir}/journal"
        is_alone = self._parts.voters == (self._broker_id,) and not have_voters_changed(context.fs, context.data_dir)
        accept_path = f"{context.data_dir}/{ACCEPT_OLDER_FILE}"
        if is_alone and context.logs.owned and not context.fs.exists(journal) and not context.fs.exists(accept_path):
            raise CorruptState(
                f"{journal} is missing and no other voter has the metadata; {RESTORE_ADVICE}. If the cluster has an "
                f"observer, use `flyq admin raft recover` there instead, and then create the empty file {accept_path}"
            )

    def _lacks_data(self) -> bool:
        """Whether a voter runs on an empty directory that no command has prepared.

        That is not an error, because a broker that lost its disk starts in the same way.
        """
        if not self._started or self._observer or self._voter_check.confirmed:
            return False
        status = self._node.status()
        return not (status.full_member or status.last_index)

    def attach(self, partitions: PartitionManager) -> None:
        super().attach(partitions)
        self._dispatcher.partitions = partitions

    def _replication(self) -> ReplicationDriver | None:
        return None if self._partitions is None else self._partitions.driver

    async def join(self, endpoints: Mapping[str, BrokerEndpoint], rack: str | None, report: OpenReport) -> Lease | None:
        """Register the broker. Heartbeats start first, so that the controller does not fence the new incarnation."""
        context = self._context
        registrar = self._registrar = BrokerRegistrar(
            context.logs,
            self._broker_id,
            self._image,
            context.clock,
            lambda command: self._propose(command, REGISTER_SECONDS),
            make_room=context.make_room,
            on_incarnation_increased=self._activate_incarnation,
        )
        self._activate_incarnation(context.logs.incarnation_tracker)
        await registrar.join({**endpoints, **self._parts.endpoints}, rack, report)
        self._joined = True
        self._watch.registered(context.logs.incarnation_tracker)
        await self._raise_level(registrar)
        self._disk_monitor.start(context.disk_full, context.logs.incarnation_tracker.incarnation)
        self._slow_brokers.start()
        await asyncio.to_thread(self._voter_check.store)
        await self._growth.start()
        # A heartbeat response grants the lease. Wait for one, so that the broker has the lease before requests arrive.
        await self._membership.wait_for_lease(FIRST_HEARTBEAT_SECONDS)
        return self._lease

    async def _raise_level(self, registrar: BrokerRegistrar) -> None:
        """A broker that has to wait fences itself, so that the others give it no partitions or groups meanwhile."""
        try:
            async with asyncio.timeout(UNFENCED_WAIT_SECONDS):
                await registrar.raise_level()
        except TimeoutError:
            _log.info("fencing this broker until the feature level is raised")
            await self.leave(PROPOSAL_SECONDS)
            await registrar.raise_level()
            self._activate_incarnation(self._context.logs.incarnation_tracker)

    def _activate_incarnation(self, incarnation_tracker: IncarnationTracker) -> None:
        """Pass the current incarnation to Raft, and send heartbeats for it under a new lease (B1, RF19)."""
        self._node.set_incarnation(incarnation_tracker.incarnation)
        self._lease = Lease(incarnation_tracker.incarnation)
        self._membership.start_heartbeats(self._lease)

    def _on_peer_incarnation(self, broker: int, incarnation: int) -> None:
        """Report a peer's incarnation to Raft (RF19). Deferred, because the Raft node may be handling an event."""
        if broker != self._broker_id:
            asyncio.get_running_loop().call_soon(self._note_incarnation, broker, incarnation)

    def _note_incarnation(self, broker: int, incarnation: int) -> None:
        if self._started:
            self._node.note_incarnation(broker, incarnation)

    # -- while running --------------------------------------------------------------------------------------

    def _metadata_changed(self, before: MetadataImage, after: MetadataImage, _: object) -> None:
        self._slow_brokers.metadata_changed()
        if before.roster is not after.roster or before.brokers != after.brokers:
            try:
                self._update_peers(after)
            except FlyqError as error:
                self._context.on_failure(error)

    def _update_peers(self, image: MetadataImage) -> None:
        """Update the peer addresses of the peer and Raft transports. Raises `FlyqError` if this broker must stop."""
        check_not_removed(image, self._broker_id)
        self._voter_check.check_image(image)
        self._node.set_roster(image.roster.added)
        self._addresses.update(image)

    def _handle_heartbeat(self, peer: int, body: bytes, payload: memoryview) -> Awaitable[CallResponse]:
        if self._links.ignores(peer):
            raise NotAvailable("the link to the controller is too slow to renew a lease")
        return self._membership.handle_heartbeat(peer, body, payload)

    def _handle_repeated_heartbeat(self, peer: int, body: bytes, payload: memoryview) -> Awaitable[CallResponse]:
        if not self.connectivity().peer_port_delivers(peer):
            raise NotAvailable("nothing from this broker arrives on the controller's peer port")
        return self._handle_heartbeat(peer, body, payload)

    def _peer_link_full(self, peer: int, delivered_at: float) -> None:
        if self._partitions is not None:
            self._partitions.peer_link_full(peer, delivered_at)

    def _peer_refused(self, peer: int) -> None:
        if self.connectivity().may_have_exited(peer):
            self._membership.peer_refused(peer)

    def connectivity(self) -> Connectivity:
        return Connectivity(self._parts.network.link_states(), self._parts.raft.link_states())

    def flushed(self, seconds: float) -> None:
        super().flushed(seconds)
        self._slow_brokers.reporter.flushes.add(seconds)

    def slow_cause(self, broker_id: int) -> str:
        slow, broker = self._slow_brokers.detector.slow.get(broker_id), self.machine.image.brokers.get(broker_id)
        if broker is not None and broker.slow:
            return broker.slow
        return slow.cause if slow is not None else ""

    def suspension(self, broker_id: int) -> Suspension | None:
        return self._slow_brokers.suspension(broker_id)

    async def suspend_demotion(self, broker_id: int, seconds: float) -> None:
        await self._slow_brokers.suspend(broker_id, seconds)

    def announce_stop(self) -> Set[int]:
        return self._slow_brokers.announce_stop()

    def metadata_may_be_behind(self) -> bool:
        # A slow broker does not see its backlog in Raft's indexes, because the messages wait in its sockets.
        me, image = self._broker_id, self.machine.image
        has_lease = self._lease is not None and self._lease.held(self._context.clock.monotonic())
        return self._node.is_behind() or not has_lease or me in image.demoted or bool(self.slow_cause(me))

    def link_problems(self) -> Sequence[tuple[str, str]]:
        return [(problem.code, text) for problem, text in self._links.report.problems.items()]

    async def _propose(self, command: bytes, seconds: float) -> Applied:
        return await self._consensus.propose(command, asyncio.get_running_loop().time() + seconds)

    def serve(self, method: Method, handler: CallHandler) -> None:
        self._dispatcher.serve(method, handler)

    def _release_reserve(self) -> None:
        """Release the reserved disk space, because the Raft journal found the disk full (S7).

        A Raft follower must store every entry, and the next entry may be a command that frees space.
        """
        try:
            self._context.make_room()
        except OSError as error:
            _log.warning("could not release the disk reserve: %s", error)

    def not_ready(self) -> Sequence[str]:
        reasons = []
        disconnected = [peer for peer in self._other_voters if not self._parts.network.connected(peer)]
        if self._observer and not self._in_majority():
            reasons.append(
                f"no quorum: this observer is not connected to voters {', '.join(map(str, disconnected))}; they are "
                "unreachable, or this broker was decommissioned or never added"
            )
        elif not self._in_majority():
            total = len(self._other_voters)
            reasons.append(
                f"no quorum: this broker is connected to {total - len(disconnected)} of {total} other "
                f"brokers (unreachable: {', '.join(map(str, disconnected))})"
            )
        if self._lacks_data():  # anonymous clients see these reasons, so only the log has the directory's path
            reasons.append(_describe_missing_data("broker.data_dir"))
        # A voter is not a full member while it rejoins Raft, and does not vote until it has finished (RF18).
        if self._started and not self._observer and not self._node.status().full_member:
            reasons.append(
                "local metadata is missing or outdated; waiting for a controller to restore it. For a new "
                "cluster, use the data directory made by `flyq admin cluster init`; if a broker is permanently lost, "
                "see docs/runbook.md#no-controller"
            )
        if not self._joined:
            reason = self._registrar.reason if self._registrar is not None else "its logs are being recovered"
            return [*reasons, f"the broker is not registered in the cluster: {reason}"]
        image = self.machine.image
        if image.feature_level < BASE_LEVEL and self._registrar is not None:
            reasons.append(f"the cluster's feature level cannot be raised yet: {self._registrar.reason}")
        elif self._broker_id in image.fenced:
            reasons.append("this broker is fenced: its heartbeats did not reach the controller")
        elif self._lease is not None and not self._lease.held(self._context.clock.monotonic()):
            reasons.append("the controller is not responding to this broker's heartbeats")
        return reasons

    def differing_brokers(self) -> Mapping[int, int]:
        return self._metadata_check.differing_brokers()

    def awaited_voters(self) -> Sequence[int]:
        return self._growth.awaited_voters()

    def connection_counts(self) -> ConnectionCounts:
        network = self._parts.network
        brokers = {*self._node.voters, *self.machine.image.brokers}
        connected = sum(map(network.connected, brokers))
        return ConnectionCounts(
            len(brokers), connected, sum(network.refused[reason] for reason in _AUTHENTICATION_FAILURES)
        )

    def _in_majority(self) -> bool:
        connected = sum(self._parts.network.connected(peer) for peer in self._other_voters)
        return 2 * (connected + (not self._observer)) > len(self._node.voters)

    # -- shutdown -------------------------------------------------------------------------------------------

    def has_successors(self) -> bool:
        image = self.machine.image
        live = [broker for broker in self._other_voters if broker in image.brokers and broker not in image.fenced]
        return self._in_majority() and bool(live)

    async def leave(self, timeout: float) -> None:
        """Fence this broker, so that leaders need not wait a session timeout for its replicas to acknowledge."""
        if not self._joined:
            return
        self._membership.stop_heartbeats()
        fence = FenceBroker(self._broker_id, self._context.logs.incarnation_tracker.incarnation)
        try:
            await self._propose(encode_command(fence), timeout)
        except FlyqError as error:
            _log.warning(
                "this broker could not fence itself; the controller will do so when its session expires: %s",
                error.message,
            )

    async def stop(self) -> None:
        await self._growth.stop()
        await self._addresses.stop()
        await self._slow_brokers.stop()
        await self._disk_monitor.stop()
        await self._metadata_check.stop()
        await self._membership.stop()
        await self._link_queries.stop()
        await self._controller_proposals.stop()
        try:
            await super().stop()
        finally:
            await self._parts.control.stop()
            await self._parts.network.stop()


def _describe_missing_data(directory: str) -> str:
    return (
        f"{directory} has none of the cluster's data. If the disk was lost, the broker fetches the data once other "
        "voters have a controller. If only the configuration was copied here, the data is still at this path on the "
        "original machine (`cluster secure` and `cluster grow` do not move it): start the broker there instead, or "
        "stop it and replace this directory with that one"
    )
