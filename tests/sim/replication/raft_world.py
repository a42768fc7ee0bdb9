"""A simulated cluster that replicates metadata with real Raft: links, proposals and outcomes, and extra faults."""

from __future__ import annotations

import errno
import random
from itertools import combinations
from typing import Any, cast
from zlib import crc32

from flyq.metadata.commands.commands import Command, decode_command
from flyq.metadata.controller.controller import handle
from flyq.metadata.image.records import Record
from flyq.raft.journal_format import KIND_COMMAND, Entry
from flyq.raft.machine_types import Outcome, PeerDown, PeerUp, Result, TransferRequest
from flyq.raft.messages import Message as RaftMessage
from flyq.raft.messages import decode, encode
from tests.sim.raft.checks import demand
from tests.sim.replication.faults import Faults
from tests.sim.replication.network import PEER, RAFT, Message
from tests.sim.replication.node import DOWN, UP, Node
from tests.sim.replication.raft_broker import Proposal, RaftBroker, with_raft
from tests.sim.replication.raft_consensus import DIRECTORY, US, History, Member, RaftConsensus, Settings
from tests.sim.replication.world import World

LINKS_EVERY = 0.05
TRIES = 4


class RaftWorld(World):
    """A simulated cluster with real Raft."""

    consensus_class = RaftConsensus
    consensus: RaftConsensus

    def __init__(self, seed: int, brokers: int, node_class: type[Node] = Node) -> None:
        self.settings = Settings(random.Random(seed + 2), brokers)
        self.history = History(brokers, self.committed)
        self.links: dict[tuple[int, int], tuple[bytes, bytes]] = {}
        self.writer_stalled_until: dict[int, float] = {}
        self.proposals: dict[int, tuple[int, Proposal]] = {}
        self.tickets = 0
        self.refusing: set[tuple[int, int]] = set()
        """The (caller, callee) pairs for which a firewall refuses connections to the peer port."""
        super().__init__(seed, brokers, with_raft(node_class))
        self.brokers = [cast(RaftBroker, node) for node in self.nodes.values()]
        self._members = [broker.raft for broker in self.brokers]

    def microseconds(self) -> int:
        return int(self.now * US)

    def members(self) -> list[Member]:
        return self._members

    def note(self, text: str) -> None:
        """Add to the digest without adding to the trace."""
        self.digest = crc32(f"{self.now:.6f}{text}".encode(), self.digest)

    # -- committed entries ------------------------------------------------------------------------------------

    def committed(self, entry: Entry) -> None:
        """Handle an entry the first time that any node commits it."""
        outcome = self.consensus.advance(entry)
        note = "" if outcome.reply.ok else outcome.reply.message
        self.trace("commit", entry.index, entry.term, entry.command[:60] or "no-op", note)
        self.count("commit")
        for topic in outcome.after.topics_by_id.values():
            self.topic_names[topic.topic_id] = topic.name
        self.oracle.committed(outcome)
        if entry.kind == KIND_COMMAND:
            self.clients.committed(decode_command(entry.command), outcome.reply)

    def elected(self, broker: RaftBroker, term: int) -> None:
        self.counts["raft election"] += 1
        self.trace("raft leader", broker.id, term)

    def check_leases(self, broker: RaftBroker) -> None:
        """Check that at most one node holds the leader lease (RF10)."""
        if broker.leads_raft():
            self.consensus.leader = broker.id
            holders = [other.id for other in self.brokers if other.leads_raft()]
            demand(len(holders) < 2, f"RF10: {holders} hold leases at once")
        elif self.consensus.leader == broker.id:
            self.consensus.leader = None

    # -- links ------------------------------------------------------------------------------------------------

    def elect(self) -> None:
        """Maintain the connections between brokers; Raft then elects a leader itself."""
        self.after(LINKS_EVERY * (0.5 + self.rng.random()), self.elect)
        for a, b in combinations(self.brokers, 2):
            link = self.links.get((a.id, b.id))
            if link is not None and link != (a.raft.process_id, b.raft.process_id):
                self.disconnect(a, b)
            elif link is None:
                self.connect(a, b)
        for broker in self.brokers:
            self.check_leases(broker)

    def _is_running(self, broker: RaftBroker) -> bool:
        return broker.raft.machine is not None and broker.state != DOWN and broker.paused_until <= self.now

    def connect(self, a: RaftBroker, b: RaftBroker) -> None:
        """Connect two brokers, and deliver their handshakes."""
        if not (self._is_running(a) and self._is_running(b) and self.network.reachable(a.id, b.id)):
            return
        self.links[a.id, b.id] = (a.raft.process_id, b.raft.process_id)
        hellos = [(b, self._hello(a)), (a, self._hello(b))]
        for broker, hello in hellos:
            with self.attempt(broker):
                broker.raft_event(hello)

    @staticmethod
    def _hello(broker: RaftBroker) -> PeerUp:
        raft = broker.raft
        assert raft.machine is not None
        return PeerUp(broker.id, raft.incarnation, raft.process_id, not raft.machine.full_member)

    def disconnect(self, a: RaftBroker, b: RaftBroker) -> None:
        """Close a connection. If either broker is paused, it is closed later."""
        process_ids = self.links.get((a.id, b.id))
        if process_ids is None:
            return
        sides = ((a, b.id, process_ids[0]), (b, a.id, process_ids[1]))
        alive = [(broker, peer) for broker, peer, pid in sides if broker.raft.process_id == pid]
        if any(broker.raft.machine is not None and broker.paused_until > self.now for broker, _ in alive):
            return
        del self.links[a.id, b.id]
        for broker, peer in alive:
            with self.attempt(broker):
                broker.raft_event(PeerDown(peer))

    def send(self, kind: str, sender: int, receiver: int, content: Any) -> None:
        if kind == "frame":
            self.network.enqueue(sender, receiver, sum(push.size for push in content.pushes), self.now)
        elif kind == "heartbeat":
            self.nodes[sender].links.repeat_heartbeat(receiver, content[1])
        super().send(kind, sender, receiver, content)

    def send_raft(self, sender: RaftBroker, receiver: int, message: RaftMessage) -> None:
        """Send a message, if the two brokers are connected."""
        pair = (min(sender.id, receiver), max(sender.id, receiver))
        process_ids = self.links.get(pair)
        if process_ids is None:
            return
        sender_process_id, receiver_process_id = process_ids if sender.id < receiver else process_ids[::-1]
        if sender_process_id == sender.raft.process_id:
            if self.rng.random() < 0.1:
                message = decode(encode(message))
            self.note(f"{sender.id}{type(message).__name__}{message.term}")
            self.send("raft", sender.id, receiver, (sender_process_id, receiver_process_id, message))

    # -- proposals --------------------------------------------------------------------------------------------

    def propose(self, node_id: int, command: Command) -> None:
        """Send a command to the node that the proposer believes to be the Raft leader."""
        self.send_proposal(Proposal(node_id, command, 0))

    def send_proposal(self, proposal: Proposal) -> None:
        if self.rng.random() < self.proposal_loss:
            return
        delay = 0.003 * (0.2 + self.rng.expovariate(1.0))
        if self.rng.random() < self.proposal_loss:
            delay = self.rng.expovariate(1.0)
        self.after(delay, self.route_proposal, proposal)

    def _entry_broker(self, proposal: Proposal) -> RaftBroker | None:
        """Choose the broker that looks up the Raft leader: the proposer, or any broker for an administrator."""
        candidates = [b for b in self.brokers if self._is_running(b) and proposal.proposer in (0, b.id)]
        return self.rng.choice(candidates) if candidates else None

    def route_proposal(self, proposal: Proposal) -> None:
        entry_broker = self._entry_broker(proposal)
        leader = entry_broker.raft_leader() if entry_broker is not None else None
        if leader is None:
            self.proposal_failed(proposal, "no leader")
        elif leader == proposal.proposer:
            self.deliver(Message("proposal", leader, leader, proposal))
        else:
            port = RAFT if entry_broker.links.has_both_ports(leader) else PEER  # B10
            for when in self.network.arrivals(proposal.proposer, leader, self.now, port):
                self.at(when, self.deliver, Message("proposal", proposal.proposer, leader, proposal))

    def ticket(self, node_id: int, proposal: Proposal, command: bytes) -> int:
        """Register a proposal as in flight at `node_id`, and return its ticket."""
        self.tickets += 1
        self.proposals[self.tickets] = (node_id, proposal)
        self.history.proposed(self.tickets, command, node_id)
        return self.tickets

    def outcome(self, outcome: Outcome) -> None:
        """Check that a proposal has exactly one outcome, and a correct one (RF13)."""
        self.history.check_outcome(outcome)
        _, proposal = self.proposals.pop(outcome.ticket)
        if outcome.result is Result.COMMITTED:
            self.counts["raft acknowledged"] += 1
        else:
            self.proposal_failed(proposal, outcome.result.value)

    def abandon_proposals(self, node_id: int) -> None:
        """Mark the outcome of a stopped process's proposals as unknown."""
        self.history.forget(node_id)
        for ticket, (proposer_node, proposal) in list(self.proposals.items()):
            if proposer_node == node_id:
                del self.proposals[ticket]
                self.proposal_failed(proposal, Result.UNKNOWN.value)

    def proposal_failed(self, proposal: Proposal, reason: str) -> None:
        """Handle a proposal that was not acknowledged. Brokers retry on their own; an administrator checks first."""
        self.counts[f"raft proposal {reason}"] += 1
        if proposal.proposer == 0:
            self.after(self.rng.choice((0.1, 0.5)), self.retry_if_needed, proposal, reason)

    def retry_if_needed(self, proposal: Proposal, reason: str) -> None:
        """Propose the command again, unless it has taken effect or no longer applies (R6)."""
        candidates = [broker for broker in self.brokers if broker.state == UP and broker.paused_until <= self.now]
        if not candidates:
            return
        image = self.rng.choice(candidates).image
        records: tuple[Record, ...] = handle(image, image.index + 1, proposal.command)[0]
        if reason == Result.UNKNOWN.value:
            self.counts["raft unknown: " + ("not applied" if records else "applied or obsolete")] += 1
        if records and proposal.tries < TRIES:
            self.send_proposal(proposal._replace(tries=proposal.tries + 1))

    # -- disks ------------------------------------------------------------------------------------------------

    def writer_wait(self, node_id: int) -> float:
        """Return the seconds for which the writer remains stalled."""
        return max(0.0, self.writer_stalled_until.get(node_id, 0.0) - self.now)


class RaftFaults(Faults):
    """Adds Raft faults, and requires Raft to converge too."""

    world: RaftWorld

    def __init__(self, world: RaftWorld) -> None:
        super().__init__(world)
        more = {
            self.lose_raft_directory: 1.5,
            self.break_raft: 1.0,
            self.stall_raft_writer: 1.0,
            self.transfer: 1.5,
            self.reset_link: 2.0,
            self.kill_raft_leader: 2.0,
            self.isolate_raft_leader: 2.0,
        }
        self.kinds += more
        self.weights += [w * self.rng.choice((0, 1, 1, 3)) for w in more.values()]

    def _leader(self) -> RaftBroker | None:
        return next((b for b in self.world.brokers if b.leads_raft()), None)

    def kill_raft_leader(self) -> None:
        if leader := self._leader():
            self.world.die(leader, power=self.rng.random() < 0.5)

    def isolate_raft_leader(self) -> None:
        if leader := self._leader():
            self._cut([p for b in self.world.nodes if b != leader.id for p in ((leader.id, b), (b, leader.id))])

    def lose_raft_directory(self) -> None:
        """Delete a broker's Raft directory, as long as only a minority has lost it (RF18)."""
        world = self.world
        lost = sum(not broker.raft.full_on_disk for broker in world.brokers)
        broker = self.rng.choice(world.brokers)
        if not broker.raft.full_on_disk or lost + 1 > (len(world.brokers) - 1) // 2:
            return
        world.die(broker, power=self.rng.random() < 0.3)
        world.trace("raft directory lost", broker.id)
        world.counts["raft directory lost"] += 1
        broker.raft.lose_directory(world.history)

    def break_raft(self) -> None:
        """Inject an I/O error into the Raft directory (RF2)."""
        kind = self.rng.choice(("append", "sync", "truncate", "rename", "sync_dir"))
        self.rng.choice(self.world.brokers).fs.fail(kind, error=errno.EIO, path=DIRECTORY)

    def stall_raft_writer(self) -> None:
        """Stall the disk for the Raft writer only (RF1c)."""
        world = self.world
        world.writer_stalled_until[self.rng.choice(world.brokers).id] = world.now + self.rng.choice((0.5, 2.5, 4.0))

    def transfer(self) -> None:
        """Transfer the Raft leadership (RF8)."""
        leader = self._leader()
        if leader is not None and leader.paused_until <= self.world.now:
            with self.world.attempt(leader):
                leader.raft_event(TransferRequest())

    def reset_link(self) -> None:
        if len(self.world.brokers) > 1:
            a, b = sorted(self.rng.sample(self.world.brokers, 2), key=lambda broker: broker.id)
            self.world.disconnect(a, b)

    def clean_stop(self) -> None:
        """Stop a broker cleanly. A Raft leader first transfers its leadership."""
        super().clean_stop()
        leader = self._leader()
        if leader is not None and leader.clean_stop_at is not None:
            self.transfer()

    def heal(self) -> None:
        self.world.writer_stalled_until.clear()
        super().heal()
        self.world.history.at_end()

    def convergence_problems(self) -> list[Any]:
        """Also require a Raft leader, and that all nodes are full members and have caught up (RF18)."""
        found = super().convergence_problems()
        for broker in self.world.brokers:
            machine = broker.raft.machine
            if machine is None or not machine.full_member or broker.applied < len(self.world.consensus.committed) - 5:
                found.append((broker.id, "Raft", machine and machine.status(), broker.applied))
        if self._leader() is None:
            found.append("no Raft leader")
        return found
