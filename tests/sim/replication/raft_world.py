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
from tests.sim.replication.network import Message
from tests.sim.replication.node import DOWN, UP, Node
from tests.sim.replication.raft_broker import Offer, RaftBroker, with_raft
from tests.sim.replication.raft_consensus import DIRECTORY, US, History, Member, RaftConsensus, Settings
from tests.sim.replication.world import World

LINKS_EVERY = 0.05
TRIES = 4


class RaftWorld(World):
    """See the module."""

    consensus_class = RaftConsensus
    consensus: RaftConsensus

    def __init__(self, seed: int, brokers: int, node_class: type[Node] = Node) -> None:
        self.settings = Settings(random.Random(seed + 2), brokers)
        self.history = History(brokers, self.committed)
        self.links: dict[tuple[int, int], tuple[bytes, bytes]] = {}
        self.stuck_until: dict[int, float] = {}
        self.offers: dict[int, tuple[int, Offer]] = {}
        self.tickets = 0
        super().__init__(seed, brokers, with_raft(node_class))
        self.brokers = [cast(RaftBroker, node) for node in self.nodes.values()]
        self._members = [broker.raft for broker in self.brokers]

    def microseconds(self) -> int:
        return int(self.now * US)

    def members(self) -> list[Member]:
        return self._members

    def note(self, what: str) -> None:
        """Into the digest alone."""
        self.digest = crc32(f"{self.now:.6f}{what}".encode(), self.digest)

    # -- what is committed ------------------------------------------------------------------------------------

    def committed(self, entry: Entry) -> None:
        """Somebody has shown that it is."""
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

    def judge_leases(self, broker: RaftBroker) -> None:
        """RF10: one at most says that it leads."""
        if broker.leads_raft():
            self.consensus.leader = broker.id
            holders = [other.id for other in self.brokers if other.leads_raft()]
            demand(len(holders) < 2, f"RF10: {holders} hold leases at once")
        elif self.consensus.leader == broker.id:
            self.consensus.leader = None

    # -- links ------------------------------------------------------------------------------------------------

    def elect(self) -> None:
        """Raft elects by itself; what it needs from here are connections."""
        self.after(LINKS_EVERY * (0.5 + self.rng.random()), self.elect)
        for a, b in combinations(self.brokers, 2):
            link = self.links.get((a.id, b.id))
            if link is not None and link != (a.raft.life, b.raft.life):
                self.hang_up(a, b)
            elif link is None:
                self.connect(a, b)
        for broker in self.brokers:
            self.judge_leases(broker)

    def _runs(self, broker: RaftBroker) -> bool:
        return broker.raft.machine is not None and broker.state != DOWN and broker.paused_until <= self.now

    def connect(self, a: RaftBroker, b: RaftBroker) -> None:
        """Both have read the other's hello."""
        if not (self._runs(a) and self._runs(b) and self.network.reachable(a.id, b.id)):
            return
        self.links[a.id, b.id] = (a.raft.life, b.raft.life)
        hellos = [(b, self._hello(a)), (a, self._hello(b))]
        for broker, hello in hellos:
            with self.attempt(broker):
                broker.raft_event(hello)

    @staticmethod
    def _hello(broker: RaftBroker) -> PeerUp:
        raft = broker.raft
        assert raft.machine is not None
        return PeerUp(broker.id, raft.incarnation, raft.life, not raft.machine.full)

    def hang_up(self, a: RaftBroker, b: RaftBroker) -> None:
        """The connection ends; who sleeps has it end later."""
        lives = self.links.get((a.id, b.id))
        if lives is None:
            return
        sides = ((a, b.id, lives[0]), (b, a.id, lives[1]))
        alive = [(broker, peer) for broker, peer, life in sides if broker.raft.life == life]
        if any(broker.raft.machine is not None and broker.paused_until > self.now for broker, _ in alive):
            return
        del self.links[a.id, b.id]
        for broker, peer in alive:
            with self.attempt(broker):
                broker.raft_event(PeerDown(peer))

    def send_raft(self, sender: RaftBroker, receiver: int, message: RaftMessage) -> None:
        """Over the connection that stands, if one does."""
        pair = (min(sender.id, receiver), max(sender.id, receiver))
        lives = self.links.get(pair)
        if lives is None:
            return
        mine, theirs = lives if sender.id < receiver else lives[::-1]
        if mine == sender.raft.life:
            if self.rng.random() < 0.1:
                message = decode(encode(message))
            self.note(f"{sender.id}{type(message).__name__}{message.term}")
            self.send("raft", sender.id, receiver, (mine, theirs, message))

    # -- proposals --------------------------------------------------------------------------------------------

    def propose(self, node_id: int, command: Command) -> None:
        """To whom the proposer takes for the leader of Raft."""
        self.offer_soon(Offer(node_id, command, 0))

    def offer_soon(self, offer: Offer) -> None:
        if self.rng.random() < self.proposal_loss:
            return
        delay = 0.003 * (0.2 + self.rng.expovariate(1.0))
        if self.rng.random() < self.proposal_loss:
            delay = self.rng.expovariate(1.0)
        self.after(delay, self.offer, offer)

    def _asked(self, offer: Offer) -> RaftBroker | None:
        """Who tells where Raft's leader is: the broker itself, for an administrator anyone."""
        able = [b for b in self.brokers if self._runs(b) and offer.asker in (0, b.id)]
        return self.rng.choice(able) if able else None

    def offer(self, offer: Offer) -> None:
        asked = self._asked(offer)
        leader = asked.raft_leader() if asked is not None else None
        if leader is None:
            self.ended(offer, "no leader")
        elif leader == offer.asker:
            self.deliver(Message("offer", leader, leader, offer))
        else:
            for when in self.network.arrivals(offer.asker, leader, self.now):
                self.at(when, self.deliver, Message("offer", offer.asker, leader, offer))

    def ticket(self, node_id: int, offer: Offer, command: bytes) -> int:
        """It is under way at `node_id`."""
        self.tickets += 1
        self.offers[self.tickets] = (node_id, offer)
        self.history.proposed(self.tickets, command, node_id)
        return self.tickets

    def outcome(self, outcome: Outcome) -> None:
        """RF13: once, and true."""
        self.history.answered(outcome)
        _, offer = self.offers.pop(outcome.ticket)
        if outcome.result is Result.COMMITTED:
            self.counts["raft acknowledged"] += 1
        else:
            self.ended(offer, outcome.result.value)

    def given_up(self, node_id: int) -> None:
        """The process is gone: nobody knows what became of its proposals."""
        self.history.forget(node_id)
        for ticket, (at, offer) in list(self.offers.items()):
            if at == node_id:
                del self.offers[ticket]
                self.ended(offer, Result.UNKNOWN.value)

    def ended(self, offer: Offer, how: str) -> None:
        """Not as it should. Brokers look at their metadata anyway; an administrator reads it again."""
        self.counts[f"raft proposal {how}"] += 1
        if offer.asker == 0:
            self.after(self.rng.choice((0.1, 0.5)), self.read_again, offer, how)

    def read_again(self, offer: Offer, how: str) -> None:
        """R6: has it taken effect, is it void, or is it to be proposed again?"""
        able = [broker for broker in self.brokers if broker.state == UP and broker.paused_until <= self.now]
        if not able:
            return
        image = self.rng.choice(able).image
        records: tuple[Record, ...] = handle(image, image.index + 1, offer.command)[0]
        if how == Result.UNKNOWN.value:
            self.counts["raft unknown: " + ("nothing is seen of it" if records else "done or void")] += 1
        if records and offer.tries < TRIES:
            self.offer_soon(offer._replace(tries=offer.tries + 1))

    # -- disks ------------------------------------------------------------------------------------------------

    def writer_wait(self, node_id: int) -> float:
        """Seconds for which the writer stands still."""
        return max(0.0, self.stuck_until.get(node_id, 0.0) - self.now)


class RaftFaults(Faults):
    """More kinds of faults, and a cluster that is well only with its Raft whole."""

    world: RaftWorld

    def __init__(self, world: RaftWorld) -> None:
        super().__init__(world)
        more = {
            self.lose_raft_directory: 1.5,
            self.break_raft: 1.0,
            self.stick_raft: 1.0,
            self.transfer: 1.5,
            self.reset_link: 2.0,
            self.kill_raft_leader: 2.0,
            self.cut_off_raft_leader: 2.0,
        }
        self.kinds += more
        self.weights += [w * self.rng.choice((0, 1, 1, 3)) for w in more.values()]

    def _leader(self) -> RaftBroker | None:
        return next((b for b in self.world.brokers if b.leads_raft()), None)

    def kill_raft_leader(self) -> None:
        if leader := self._leader():
            self.world.die(leader, power=self.rng.random() < 0.5)

    def cut_off_raft_leader(self) -> None:
        if leader := self._leader():
            self._cut([p for b in self.world.nodes if b != leader.id for p in ((leader.id, b), (b, leader.id))])

    def lose_raft_directory(self) -> None:
        """RF18: as many as the rules can bear."""
        world = self.world
        lost = sum(not broker.raft.full_on_disk for broker in world.brokers)
        broker = self.rng.choice(world.brokers)
        if not broker.raft.full_on_disk or lost + 1 > (len(world.brokers) - 1) // 2:
            return
        world.die(broker, power=self.rng.random() < 0.3)
        world.trace("raft folder lost", broker.id)
        world.counts["raft folder lost"] += 1
        broker.raft.lose_directory(world.history)

    def break_raft(self) -> None:
        """RF2."""
        kind = self.rng.choice(("append", "sync", "truncate", "rename", "sync_dir"))
        self.rng.choice(self.world.brokers).fs.fail(kind, error=errno.EIO, path=DIRECTORY)

    def stick_raft(self) -> None:
        """RF1c: the disk hangs, for Raft's writer alone."""
        world = self.world
        world.stuck_until[self.rng.choice(world.brokers).id] = world.now + self.rng.choice((0.5, 2.5, 4.0))

    def transfer(self) -> None:
        """RF8: leadership is handed over."""
        leader = self._leader()
        if leader is not None and leader.paused_until <= self.world.now:
            with self.world.attempt(leader):
                leader.raft_event(TransferRequest())

    def reset_link(self) -> None:
        if len(self.world.brokers) > 1:
            a, b = sorted(self.rng.sample(self.world.brokers, 2), key=lambda broker: broker.id)
            self.world.hang_up(a, b)

    def clean_stop(self) -> None:
        """A leader of Raft hands over first."""
        super().clean_stop()
        leader = self._leader()
        if leader is not None and leader.clean_stop_at is not None:
            self.transfer()

    def heal(self) -> None:
        self.world.stuck_until.clear()
        super().heal()
        self.world.history.at_end()

    def why_not(self) -> list[Any]:
        """RF18: all are full members again, one leads, all have applied the same."""
        found = super().why_not()
        for broker in self.world.brokers:
            machine = broker.raft.machine
            if machine is None or not machine.full or broker.applied < len(self.world.consensus.committed) - 5:
                found.append((broker.id, "Raft", machine and machine.status(), broker.applied))
        if self._leader() is None:
            found.append("nobody leads Raft")
        return found
