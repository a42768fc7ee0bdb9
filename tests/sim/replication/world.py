"""One simulated cluster: a heap of events in simulated time, from one seed. The same seed gives the same trace."""

from __future__ import annotations

import heapq
import random
from collections import Counter, deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any
from zlib import crc32

from flyq.metadata.commands.commands import Command
from flyq.metadata.machine import Outcome
from flyq.model.errors import EngineError, StorageFailed, StorageFull
from flyq.model.ids import PartitionId
from flyq.replica.core.frame_codec import decode_frame, encode_frame
from flyq.replica.liveness.sessions import REFUSED_SECONDS
from tests.sim.replication.broker_settings import BrokerSettings
from tests.sim.replication.clients import Clients
from tests.sim.replication.consensus import Consensus
from tests.sim.replication.network import PEER, RAFT, Message, Network
from tests.sim.replication.node import DOWN, UP, Node
from tests.sim.replication.oracle import Oracle
from tests.sim.replication.traps import Traps
from tests.support.storage.sim_filesystem import SimulatedCrash

TRACE = 400
CHECK_ALL_EVERY = 200


class World:
    """`steps` counts deliveries, applied commands, I/O operations, client requests and faults, but not timer ticks."""

    consensus_class: type[Consensus] = Consensus
    oracle_class: type[Oracle] = Oracle
    clients_class: type[Clients] = Clients

    def __init__(self, seed: int, brokers: int, node_class: type[Node] = Node) -> None:
        self.seed = seed
        self.rng = random.Random(seed)
        self.now = 0.0
        self.steps = 0
        self.counts: Counter[str] = Counter()
        self.events: list[tuple[float, int, Callable[..., None], tuple[Any, ...]]] = []
        self.sequence = 0
        self.log: deque[tuple[float, tuple[Any, ...]]] = deque(maxlen=TRACE)
        self.digest = 0
        self.healing = False
        self.quiet = False
        """Background work such as compaction has ended too."""
        self.reports_disks = False
        self.broker_settings: BrokerSettings | None = None
        self.kept_down: set[int] = set()
        self.io = 0.001
        self.proposal_loss = 0.0
        self.proposal_duplication = 0.0
        self.consensus = self.consensus_class()
        self.network = Network(random.Random(seed + 1))
        self.oracle = self.oracle_class(self)
        self.clients = self.clients_class(self)
        self.traps = Traps(self)
        self.topic_names: dict[int, str] = {}
        self.waiting_for_metadata: dict[int, int] = {}
        self.damaged: set[tuple[int, PartitionId]] = set()
        self.nodes = {n: node_class(self, n, seed * 10 + n) for n in range(1, brokers + 1)}
        self.all_nodes = list(self.nodes.values())

    # -- events -----------------------------------------------------------------------------------------------

    def at(self, when: float, call: Callable[..., None], *args: Any) -> None:
        self.sequence += 1
        heapq.heappush(self.events, (when, self.sequence, call, args))

    def after(self, delay: float, call: Callable[..., None], *args: Any) -> None:
        self.at(self.now + delay, call, *args)

    def run(self, steps: int) -> None:
        """Run `steps` more steps."""
        until = self.steps + steps
        while self.steps < until and self.events:
            self.next_event()

    def run_until(self, when: float, done: Callable[[], bool] | None = None) -> bool:
        """Run until simulated time `when`, or until `done` returns True; it is polled every 0.1 s."""
        next_poll = self.now
        while self.events and self.now < when:
            self.next_event()
            if done is not None and self.now >= next_poll:
                next_poll = self.now + 0.1
                if done():
                    return True
        return done is not None and done()

    def next_event(self) -> None:
        when, _, call, args = heapq.heappop(self.events)
        node = getattr(call, "__self__", None)
        if isinstance(node, Node):
            if node.paused_until > when:
                self.at(node.paused_until, call, *args)
                return
            self.now = when
            try:
                call(*args)
            except (SimulatedCrash, EngineError) as error:
                self.stopped(node, error)
            self.check_node(node)
            return
        self.now = when
        call(*args)

    @contextmanager
    def attempt(self, node: Node) -> Iterator[None]:
        """Stop the node's process if the block raises a crash or a fatal error."""
        try:
            yield
        except (SimulatedCrash, EngineError) as error:
            self.stopped(node, error)

    def stopped(self, node: Node, error: Exception) -> None:
        """Stop the node's process because of `error`. An error that must not stop a running broker is raised again."""
        if isinstance(error, SimulatedCrash):
            self.trace("crash", node.id, str(error))
            self.die(node, power=self.rng.random() < 0.5, within=True)
        elif isinstance(error, StorageFailed):
            if node.manager is None:
                self.die(node, power=False, within=True)
            else:
                node.fatal(error)
        elif node.state == UP:
            raise error
        else:
            self.trace("cannot start", node.id, str(error))
            self.die(node, power=False, within=True)

    def check_node(self, node: Node) -> None:
        """Run the oracle's checks on a node after an event."""
        self.oracle.check_node(node)

    def count(self, kind: str) -> None:
        """Count one event of a kind."""
        self.counts[kind] += 1
        if kind in _STEPS or kind.startswith("fault"):
            self.steps += 1
            if self.steps % CHECK_ALL_EVERY == 0:
                self.oracle.check_all()

    def trace(self, *kind: Any) -> None:
        self.log.append((self.now, kind))
        self.digest = crc32(f"{self.now:.6f}{kind[0]}".encode(), self.digest)

    def format_trace(self, length: int) -> str:
        """Return the last `length` lines of the trace."""
        return "\n".join(f"{at:.4f} {' '.join(str(part) for part in kind)}" for at, kind in list(self.log)[-length:])

    def io_delay(self) -> float:
        return self.io * (0.2 + self.rng.expovariate(1.0))

    # -- messages ---------------------------------------------------------------------------------------------

    def send(self, kind: str, sender: int, receiver: int, content: Any) -> None:
        if kind == "frame" and self.rng.random() < 0.05:
            metadata, parts = encode_frame(content)
            assert decode_frame(metadata, b"".join(parts)) == content or any(content.pushes)
            content = decode_frame(metadata, b"".join(parts))
        message = Message(kind, sender, receiver, content)
        if kind == "frame":
            self.traps.sent(message)
        for when in self.network.arrivals(sender, receiver, self.now, RAFT if kind == "raft" else PEER):
            self.at(when, self.deliver, message)

    def deliver(self, message: Message) -> None:
        node = self.nodes[message.receiver]
        if node.paused_until > self.now:
            self.at(node.paused_until, self.deliver, message)
            return
        if node.state == DOWN:
            return
        frame = message.content
        busy = message.kind == "frame" and (frame.pushes or frame.acks)
        stale = self.oracle.before_frame(node, frame) if busy and frame.pushes else []
        try:
            node.receive(message.kind, message.sender, frame)
        except (SimulatedCrash, EngineError) as error:
            self.stopped(node, error)
        if busy:
            self.count("message")
            self.counts["replication frame"] += 1
            self.oracle.after_frame(node, stale)
            self.check_node(node)

    # -- consensus --------------------------------------------------------------------------------------------

    def in_majority(self, node_id: int) -> bool:
        """Return whether the node can exchange messages with a majority, itself included."""
        node = self.nodes[node_id]
        if node.state == DOWN:
            return False
        reached = sum(
            other.id == node_id
            or (other.state != DOWN and other.paused_until <= self.now and self.network.reachable(node_id, other.id))
            for other in self.nodes.values()
        )
        return reached > len(self.nodes) // 2

    def propose(self, node_id: int, command: Command) -> None:
        """Propose a command. It may be lost, delayed or duplicated, and the proposer is not notified."""
        if self.traps.proposed(node_id, command):
            return
        if self.rng.random() < self.proposal_loss:
            return
        delay = 0.003 * (0.2 + self.rng.expovariate(1.0))
        if self.rng.random() < self.proposal_loss:
            delay = self.rng.expovariate(1.0)
        self.after(delay, self.commit, node_id, command)
        if self.rng.random() < self.proposal_duplication:
            self.after(delay + self.rng.expovariate(2.0), self.commit, node_id, command)

    def commit(self, node_id: int, command: Command) -> None:
        leader = self.consensus.leader
        if not self.healing and (leader is None or not self.in_majority(leader)):
            return
        if node_id and not (node_id == leader or self.healing) and not self.network.reachable(node_id, leader or 0):
            return
        self.apply_command(command)

    def apply_command(self, command: Command) -> Outcome:
        """Commit a command, and let the brokers that are waiting for metadata apply it."""
        outcome = self.consensus.commit(command)
        self.trace("commit", len(self.consensus.committed), command, "" if outcome.reply.ok else outcome.reply.message)
        self.count("commit")
        for topic in outcome.after.topics_by_id.values():
            self.topic_names[topic.topic_id] = topic.name
        self.oracle.committed(outcome)
        self.clients.committed(command, outcome.reply)
        for waiting, process_number in list(self.waiting_for_metadata.items()):
            del self.waiting_for_metadata[waiting]
            self.after(0.004 * (0.2 + self.rng.expovariate(1.0)), self.nodes[waiting].apply_next, process_number)
        return outcome

    def elect(self) -> None:
        """Simulate Raft's leader elections, periodically."""
        self.after(0.3, self.elect)
        for node_id, process_number in list(
            self.waiting_for_metadata.items()
        ):  # an isolated node may be reachable again
            node = self.nodes[node_id]
            if (
                node.process_number == process_number
                and node.applied < len(self.consensus.committed)
                and self.in_majority(node_id)
            ):
                del self.waiting_for_metadata[node_id]
                self.after(0.002, node.apply_next, process_number)
        leader = self.consensus.leader
        if leader is not None and self.in_majority(leader) and self.nodes[leader].paused_until <= self.now:
            self._leader_seen_at = self.now
            return
        if leader is not None and self.now - self._leader_seen_at < 1.2:
            return
        candidates = [n.id for n in self.nodes.values() if n.paused_until <= self.now and self.in_majority(n.id)]
        self.consensus.leader = self.rng.choice(candidates) if candidates else None
        self._leader_seen_at = self.now
        self.trace("raft leader", self.consensus.leader)

    _leader_seen_at = 0.0

    def partitions(self) -> list[PartitionId]:
        """Return the partitions of all existing topics."""
        image = self.consensus.image
        if self._listed[0] is not image.topics_by_id:
            listed = [s.id for topic in image.topics_by_id.values() for s in topic.partitions]
            self._listed = (image.topics_by_id, listed)
        return self._listed[1]

    _listed: tuple[Any, list[PartitionId]] = (None, [])

    # -- processes--------------------------------------------------------------------------------------------

    def begin(self, node: Node) -> None:
        """Start a broker that is down."""
        if node.state == DOWN and node.id not in self.kept_down:
            with self.attempt(node):
                node.start()
            self.check_node(node)

    def die(self, node: Node, *, power: bool, within: bool = False, back_in: float | None = None) -> None:
        """Kill the process or cut the machine's power, and schedule a restart."""
        if node.state == DOWN:
            return
        self.trace("power cut" if power else "kill", node.id)
        self.counts["power cut" if power else "kill"] += 1
        if node.manager is not None:
            self.oracle.died(node, power, within)
        node.stop()
        if power:
            self.oracle.power_cut(node, node.fs.crash)
        else:
            node.fs.kill()
        node.paused_until = 0.0
        wait = back_in if back_in is not None else self.rng.choice((0.05, 0.5, 3.0))
        if self.healing:
            wait = 0.1
        self.after(wait, self.begin, node)
        controller = self.nodes.get(self.consensus.leader or 0)
        if controller is not None and not power and controller.sessions is not None:
            self.after(0.01, self.refused, controller, node.id, node.process_number)
            self.after(0.02 + REFUSED_SECONDS, self.refused, controller, node.id, node.process_number)

    def refused(self, controller: Node, broker: int, process_number: int) -> None:
        """Report to the controller that the broker's port refuses connections."""
        node = self.nodes[broker]
        down = node.process_number == process_number and node.state == DOWN
        if down and controller.sessions is not None and self.network.reachable(controller.id, broker):
            controller.sessions.refused(broker, self.now)

    def clean_stop(self, node: Node) -> None:
        """Flush all logs and record a clean shutdown (B4)."""
        assert node.manager is not None
        self.trace("clean stop", node.id)
        self.counts["clean stop"] += 1
        manager, partitions = node.manager, list(node.manager.logs)
        self.oracle.died(node, True, False)  # it may lose power before it is done
        with self.attempt(node):
            for log in manager.logs.values():  # flush first, so that a failure can still be recorded (S3)
                log.mark_flushed(log.sync())
            try:
                manager.close_all(True, threads=1)
            except StorageFull:
                self.die(node, power=False)
                return
            for partition in partitions:
                self.oracle.view(node.id, partition).power = False
            node.stop()
            node.fs.kill()
            self.after(self.rng.choice((0.05, 1.0)), self.begin, node)


_STEPS = frozenset(("message", "apply", "io", "produce", "fetch", "delete records", "commit"))
