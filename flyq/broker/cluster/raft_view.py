"""Report this broker's Raft state, transfer Raft leadership and change the voters."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import TYPE_CHECKING, NamedTuple, Protocol

import msgspec

from flyq.broker.cluster.voter_changer import VoterChanger
from flyq.host.filesystem import Buffer
from flyq.metadata.image.image import MetadataImage
from flyq.model import cbor
from flyq.model.errors import InvalidRequest, NotAvailable, NotLeader, RequestTimedOut, UnknownBroker
from flyq.model.messages.cluster import AlterVotersRequest, AlterVotersResponse, DescribeRaftResponse, VoterInfo
from flyq.model.messages.kafka_cluster import DescribeQuorumResponse, QuorumMember
from flyq.raft.interfaces import Consensus
from flyq.raft.machine_types import MS, Role
from flyq.replica.peers.calls import Method

if TYPE_CHECKING:
    from flyq.raft.core.machine import Machine
    from flyq.raft.node import ClusterNode

STANDALONE_ADVICE = "this broker is standalone; stop it, and turn it into a cluster with `flyq admin cluster grow`"


class RaftCounts(NamedTuple):
    """Counters since the broker started. `applied` is the index of the last applied entry, including no-ops."""

    applied: int
    leader_changes: int
    proposals: int


class RaftView(Protocol):
    """The broker's interface for inspecting Raft and transferring its leadership."""

    def describe(self) -> DescribeRaftResponse:
        """Return this node's current state. Raises `NotReady` while the node starts."""
        ...

    async def quorum(self) -> DescribeQuorumResponse:
        """Ask the leader for every member's progress. Raises `NotAvailable`."""
        ...

    @property
    def voters(self) -> tuple[int, ...]:
        """The ids of the voters."""
        ...

    def counts(self) -> RaftCounts:
        """Return the counters for metrics. Raises `NotReady` while the node starts."""
        ...

    def successor(self, target: int | None) -> int:
        """Return the node that a transfer to `target` would choose: the best candidate if `target` is None.

        Raises `UnknownBroker`, `NotLeader` (its details name the leader), or `NotAvailable` if the target cannot lead.
        """
        ...

    async def transfer(self, target: int | None, timeout: float) -> int:
        """Transfer leadership and return the new leader. Raises the errors of `successor`, and `RequestTimedOut`."""
        ...

    async def set_voters(self, request: AlterVotersRequest) -> AlterVotersResponse:
        """Change the voters. If this node must leave them, it transfers leadership and returns the voters so far.

        Raises `NotLeader`, `NotReady`, `RequestTimedOut`, `OutcomeUnknown`, or the errors of `voter_plan`.
        """
        ...


class StandaloneRaftView:
    """The `RaftView` of a standalone broker, which is always the leader."""

    def __init__(self, consensus: Consensus) -> None:
        self._consensus = consensus

    def describe(self) -> DescribeRaftResponse:
        node, applied, leads = self._consensus.node_id, self._consensus.applied_index(), self._consensus.is_leader()
        return DescribeRaftResponse(
            node_id=node,
            role="leader" if leads else "follower",
            term=1,
            leader=self._consensus.leader(),
            commit=applied,
            applied=applied,
            has_lease=leads,
            durable=applied,
            last=applied,
            voters=[VoterInfo(node, applied)],
        )

    async def quorum(self) -> DescribeQuorumResponse:
        node, applied = self._consensus.node_id, self._consensus.applied_index()
        return DescribeQuorumResponse(node, 1, applied, [QuorumMember(node, applied, 0, 0)])

    @property
    def voters(self) -> tuple[int, ...]:
        return (self._consensus.node_id,)

    def counts(self) -> RaftCounts:
        applied = self._consensus.applied_index()
        return RaftCounts(applied, 0, applied)

    def successor(self, target: int | None) -> int:
        if target is not None and target != self._consensus.node_id:
            raise UnknownBroker(
                f"broker {target} is not a Raft voter; broker {self._consensus.node_id} is the only node"
            )
        if target is None:
            raise InvalidRequest("cannot transfer leadership: Raft has only one node")
        return target

    async def transfer(self, target: int | None, timeout: float) -> int:
        return self.successor(target)

    async def set_voters(self, request: AlterVotersRequest) -> AlterVotersResponse:
        if tuple(request.voters) != self.voters:
            raise InvalidRequest(STANDALONE_ADVICE)
        return AlterVotersResponse(request.voters, request.voters, [])


async def _query_locally(method: Method, respond: Callable[[], bytes]) -> bytes:
    return respond()


class ClusterRaftView:
    """The `RaftView` of a cluster member.

    `differing_brokers` returns the brokers whose metadata checksum differs from this broker's (M13). `query` sends a
    request to the Raft leader; see `ClusterConsensus.query`.
    """

    def __init__(
        self,
        node: ClusterNode,
        image: Callable[[], MetadataImage],
        differing_brokers: Callable[[], Iterable[int]] = tuple,
        query: Callable[[Method, Callable[[], bytes]], Awaitable[bytes]] = _query_locally,
    ) -> None:
        self._node, self._differing_brokers, self._query = node, differing_brokers, query
        self._changer = VoterChanger(node, image, self.transfer)

    def _machine(self) -> Machine:
        return self._node.driver.engine.machine

    def describe(self) -> DescribeRaftResponse:
        status = self._node.status()
        machine = self._machine()
        matched = {machine.id: status.last_index, **status.matched} if status.role is Role.LEADER else {}
        voters, observer = self.voters, machine.id not in self.voters
        return DescribeRaftResponse(
            node_id=status.node_id,
            role="observer" if observer else status.role.value,
            term=status.term,
            leader=status.leader,
            commit=status.commit,
            applied=self._node.applied_index(),
            has_lease=status.has_lease,
            # A full member is a voter that is not rejoining the cluster (RF18).
            full=status.full_member and not observer,
            # This node has the Raft entries after index `base` up to `last` in memory, and up to `durable` on disk.
            base=status.base_index,
            durable=status.durable,
            last=status.last_index,
            pending_proposals=status.pending_proposals,
            writer_stalled=status.writer_stalled,
            voters=[VoterInfo(voter, matched.get(voter, -1)) for voter in voters],
            observers=[VoterInfo(node, index) for node, index in sorted(matched.items()) if node not in voters],
            differs_from=list(self._differing_brokers()),
        )

    async def quorum(self) -> DescribeQuorumResponse:
        body = await self._query(Method.DESCRIBE_QUORUM, self._encoded_quorum)
        try:
            return msgspec.convert(cbor.decode(body), DescribeQuorumResponse)
        except msgspec.ValidationError as error:
            raise NotAvailable(f"the controller's response is malformed: {error}") from None

    async def handle_describe_quorum(
        self, peer: int, body: bytes, payload: memoryview
    ) -> tuple[bytes, Sequence[Buffer]]:
        """Handle DESCRIBE_QUORUM. Raises `NotLeader`."""
        return self._encoded_quorum(), ()

    def _encoded_quorum(self) -> bytes:
        machine, now, voters = self._machine(), self._node.driver.engine.now(), self.voters
        if machine.role is not Role.LEADER:
            raise NotLeader(f"broker {machine.id} does not lead Raft")
        members = {machine.id: QuorumMember(machine.id, machine.log.last_index, 0, 0)}
        for node, progress in machine.followers.items():
            ages = (
                -1 if timestamp is None else (now - timestamp) // MS
                for timestamp in (progress.responded_at, progress.caught_up_at)
            )
            members[node] = QuorumMember(node, -1 if progress.responded_at is None else progress.match, *ages)
        observers = [members[node] for node in sorted(members) if node not in voters]
        quorum = DescribeQuorumResponse(
            machine.id, machine.term, machine.commit, [*map(members.__getitem__, voters)], observers
        )
        return cbor.encode(msgspec.to_builtins(quorum))

    @property
    def voters(self) -> tuple[int, ...]:
        return self._node.voters

    async def set_voters(self, request: AlterVotersRequest) -> AlterVotersResponse:
        return await self._changer.set_voters(request)

    def counts(self) -> RaftCounts:
        driver = self._node.driver
        return RaftCounts(driver.applied, driver.leader_changes, driver.proposals)

    def successor(self, target: int | None) -> int:
        machine = self._machine()
        if target is not None and target not in self.voters:
            voters = ", ".join(map(str, self.voters))
            raise UnknownBroker(f"broker {target} is not a Raft voter; the voters are {voters}")
        if machine.role is not Role.LEADER:
            leader = machine.leader
            status = "Raft has no leader" if leader is None else f"broker {leader} leads Raft"
            raise NotLeader(f"{status}, not broker {machine.id}", {} if leader is None else {"leader": leader})
        if target == machine.id:
            return target
        candidates = self._node.successors()
        if target is not None and target not in candidates:
            raise NotAvailable(
                f"broker {target} cannot lead Raft now: it is not connected to the leader, or is rejoining"
            )
        if not candidates:
            raise NotAvailable("cannot transfer leadership: no other node is connected to the Raft leader")
        return target if target is not None else candidates[0]

    async def transfer(self, target: int | None, timeout: float) -> int:
        """See `RaftView`. The election may choose a node other than the target; the actual leader is returned."""
        successor = self.successor(target)
        machine = self._machine()
        if successor == machine.id:
            return successor
        driver, term = self._node.driver, machine.term
        self._node.begin_transfer(successor)
        try:
            async with asyncio.timeout(timeout):
                await driver.until(lambda: machine.leader is not None and machine.term > term)
        except TimeoutError:
            raise RequestTimedOut("no other node took over in time; check the Raft status") from None
        leader = machine.leader
        if leader is None:
            raise NotAvailable("the broker stopped before another node took over")
        return leader
