"""Targeted faults: event sequences that rarely occur by chance, each aimed at one rule (M3, L4, L6, F6)."""

from __future__ import annotations

from typing import TYPE_CHECKING

from flyq.metadata.commands.commands import (
    AlterIsr,
    AlterTopicConfigs,
    Command,
    ElectPreferred,
    FenceBroker,
    IsrProposal,
    PartitionAtEpoch,
)
from flyq.metadata.image.image import PartitionState
from flyq.model.ids import PartitionId
from tests.sim.replication.network import Message
from tests.sim.replication.node import UP, Node

if TYPE_CHECKING:
    from tests.sim.replication.world import World

TRAP_TIMEOUT_SECONDS = 3.0


class Traps:
    """Sets up targeted faults.

    `proposed` sees every proposal, and an armed trap fires on the next one that expands an ISR. `sent` sees every
    frame.
    """

    def __init__(self, world: World) -> None:
        self.world = world
        self._armed = ""
        self._until = 0.0
        self._recorded: dict[tuple[int, int], list[Message]] = {}
        """The recorded frames with acknowledgements, for each link that is being recorded."""

    def late_join(self) -> None:
        """M3: a replica that is joining the ISR loses power, and is back before the proposal is committed."""
        self._armed, self._until = "late", self.world.now + TRAP_TIMEOUT_SECONDS

    def stale_join(self) -> None:
        """M3: a replica joins the ISR, is then isolated from its leader and fenced, and the proposal is repeated."""
        self._armed, self._until = "stale", self.world.now + TRAP_TIMEOUT_SECONDS

    def slow_join(self) -> None:
        """L7: a proposal to add a replica is committed late, and that replica misses the writes in between."""
        self._armed, self._until = "slow", self.world.now + TRAP_TIMEOUT_SECONDS

    def proposed(self, node_id: int, command: Command) -> bool:
        """Return True if a trap has intercepted the proposal."""
        if not self._armed or not isinstance(command, AlterIsr) or self.world.healing:
            return False
        if self.world.now > self._until:
            self._armed = ""
            return False
        image = self.world.consensus.image
        for proposal in command.proposals:
            state = image.partition(PartitionId(proposal.topic_id, proposal.partition))
            joining = self._joining(proposal, state)
            if state is not None and joining is not None:
                trap, self._armed = self._armed, ""
                self.world.counts[f"trap {trap}"] += 1
                trigger = {"late": self._late, "stale": self._stale, "slow": self._slow}[trap]
                return trigger(node_id, command, joining)
        return False

    def _joining(self, proposal: IsrProposal, state: PartitionState | None) -> Node | None:
        if state is None or state.leader is None:
            return None
        policy = self.world.consensus.image.topics_by_id[state.topic_id].configs.get("flush.policy")
        if self._armed == "late" and policy == "group":
            return None  # it would lose nothing
        nodes = [self.world.nodes[b] for b in proposal.isr if b not in state.isr]
        return next((node for node in nodes if node.state == UP), None)

    def _late(self, node_id: int, command: Command, node: Node) -> bool:
        """Isolate the replica from its leader, so that it cannot fetch what it lost."""
        world = self.world
        self._cut({(node_id, node.id)}, 0.0, 0.4)
        world.after(0.001, lambda: world.die(node, power=True, back_in=0.02))
        for wait in (0.08, 0.15, 0.3):
            world.after(wait, world.commit, 0, command)
        return True

    def _slow(self, node_id: int, command: Command, node: Node) -> bool:
        self._cut({(node_id, node.id)}, 0.0, 0.5)
        self.world.after(0.3, self.world.commit, 0, command)
        return True

    def _cut(self, links: set[tuple[int, int]], after: float, until: float) -> None:
        network = self.world.network
        self.world.after(after, lambda: network.cut.update(links))
        self.world.after(until, lambda: network.cut.difference_update(links))

    def _stale(self, node_id: int, command: Command, node: Node) -> bool:
        world = self.world
        self._cut({(node_id, node.id), (node.id, node_id)}, 0.03, 1.6)
        known = world.consensus.image.brokers[node.id]
        world.after(0.04, world.propose, 0, FenceBroker(node.id, known.incarnation))
        for wait in (0.3, 0.6, 1.0, 1.5):
            world.after(wait, world.commit, 0, command)
        return False

    def change_flush_policy(self) -> None:
        """L6: change the flush policy after unflushed records were committed.

        Only the leader learns that the policy is now `group`. It then receives duplicates of the requests, while
        followers leave the ISR.
        """
        world, rng = self.world, self.world.rng
        image = world.consensus.image
        topics = [t for t in image.topics_by_id.values() if t.configs.get("flush.policy") == "os"]
        states = [s for t in topics for s in t.partitions]
        states = [s for s in states if s.leader is not None and len(s.isr) > 1 and world.nodes[s.leader].state == UP]
        if not states:
            return
        state = rng.choice(states)
        assert state.leader is not None
        leader = world.nodes[state.leader]
        for number in range(8):
            world.after(0.002 * number, world.clients.producers.act, leader, state.id)
        followers = [world.nodes[b] for b in state.replicas if b != state.leader]
        world.after(0.05, self._stall_metadata, followers, world.now + rng.choice((1.0, 2.0)))
        world.after(0.051, world.propose, 0, AlterTopicConfigs(state.topic_id, {"flush.policy": "group"}))
        for number in range(30):
            world.after(0.055 + 0.02 * number, world.clients.producers.repeat, leader, state.id)
        if rng.random() < 0.5:
            for node in followers:
                self._fence(node.id, 0.4)

    def raise_min_isr(self) -> None:
        """L6: raise min.insync.replicas beyond the ISR while duplicates of committed requests wait in the queue.

        One follower lacks the records. The duplicates wait for a slow disk to apply another setting.
        """
        world, rng = self.world, self.world.rng
        states = [s for t in world.consensus.image.topics_by_id.values() for s in t.partitions if len(s.isr) > 1]
        states = [s for s in states if s.leader is not None and world.nodes[s.leader].state == UP]
        if not states:
            return
        state = rng.choice(states)
        assert state.leader is not None
        leader, behind = world.nodes[state.leader], rng.choice([b for b in state.isr if b != state.leader])
        world.propose(0, AlterTopicConfigs(state.topic_id, {"min.insync.replicas": "1"}))
        self._fence(behind, 0.0)
        self._cut({(leader.id, behind)}, 0.0, 0.6)
        for number in range(8):
            world.after(0.05 + 0.02 * number, world.clients.producers.act, leader, state.id)
        world.after(0.25, self._slow_disks, 0.05)
        world.after(0.25, world.propose, 0, AlterTopicConfigs(state.topic_id, {"flush.ms": str(rng.randint(100, 200))}))
        for number in range(8):
            world.after(0.25 + 0.005 * number, world.clients.producers.repeat, leader, state.id)
        world.after(0.28, world.propose, 0, AlterTopicConfigs(state.topic_id, {"min.insync.replicas": "3"}))

    def _slow_disks(self, seconds: float) -> None:
        usual = self.world.io
        self._set_disk_latency(0.1)
        self.world.after(seconds, self._set_disk_latency, usual)

    def _set_disk_latency(self, seconds: float) -> None:
        if not self.world.healing:
            self.world.io = seconds

    def reset_then_truncate(self) -> None:
        """F6, P2: reset a follower that is behind the log start, then truncate its new records.

        The records reach no other follower, so they are truncated when another broker becomes the leader.
        """
        world, rng = self.world, self.world.rng
        image = world.consensus.image
        states = [s for t in image.topics_by_id.values() for s in t.partitions if len(s.isr) > 2]
        states = [s for s in states if s.leader is not None and world.nodes[s.leader].state == UP]
        if not states:
            return
        state = rng.choice(states)
        assert state.leader is not None
        leader, others = world.nodes[state.leader], [b for b in state.isr if b != state.leader]
        behind = others.pop(rng.randrange(len(others)))
        self._fence(behind, 0.0)
        self._cut({(leader.id, behind), (behind, leader.id)}, 0.0, 0.55)
        for number in range(8):
            world.after(0.05 + 0.04 * number, world.clients.producers.act, leader, state.id)
            world.after(0.06 + 0.04 * number, world.clients.produce_at, leader, state.id)
        world.after(0.45, world.clients.delete_at, leader, state.id, True)
        self._cut({(leader.id, other) for other in others}, 0.48, 1.9)
        for number in range(20):
            world.after(0.5 + 0.03 * number, world.clients.producers.act, leader, state.id)
        self._fence(leader.id, 1.5)

    def late_acks(self) -> None:
        """L4: replay acknowledgements from an earlier leader epoch.

        One follower acknowledges records that are then truncated under another leader. The first leader is elected
        again, and receives the old acknowledgements while its new records do not reach that follower.
        """
        world, rng = self.world, self.world.rng
        states = [s for t in world.consensus.image.topics_by_id.values() for s in t.partitions if len(s.isr) > 2]
        states = [s for s in states if s.leader == s.replicas[0] and all(world.nodes[b].state == UP for b in s.isr)]
        if not states:
            return
        state = rng.choice(states)
        first, following, *others = (b for b in state.replicas if b in state.isr)
        link = (others[0], first)
        recorded = self._recorded[link] = list[Message]()
        self._cut({(first, other) for other in (following, *others[1:])}, 0.0, 0.1)
        for number in range(8):
            world.after(0.005 * number, world.clients.produce_at, world.nodes[first], state.id)
        self._fence(first, 0.06)
        world.after(0.08, self._recorded.pop, link, None)
        world.after(0.1, self._lead_again, state, others[0], recorded, world.now + 2 * TRAP_TIMEOUT_SECONDS)

    def sent(self, message: Message) -> None:
        """Record a frame with acknowledgements, if its link is being recorded."""
        recorded = self._recorded.get((message.sender, message.receiver))
        if recorded is not None and message.content.acks:
            recorded.append(message)

    def _lead_again(self, before: PartitionState, follower: int, recorded: list[Message], until: float) -> None:
        """Request preferred elections until the first leader leads again, then replay the acknowledgements."""
        world, first = self.world, before.replicas[0]
        state = world.consensus.image.partition(before.id)
        if state is None or world.now > until or world.healing:
            return
        if state.leader != first or state.leader_epoch == before.leader_epoch or follower not in state.isr:
            world.propose(0, ElectPreferred([PartitionAtEpoch(*state.id, state.leader_epoch)]))
            world.after(0.1, self._lead_again, before, follower, recorded, until)
            return
        world.counts["trap late acks"] += 1
        self._cut({(first, follower)}, 0.0, 0.4)
        for number in range(16):
            world.after(0.005 * number, world.clients.produce_at, world.nodes[first], state.id)
        for wait in (0.1, 0.2, 0.3):
            for message in recorded:
                world.after(wait, world.deliver, message)

    def _fence(self, broker: int, after: float) -> None:
        known = self.world.consensus.image.brokers.get(broker)
        if known is not None:
            self.world.after(after, self.world.propose, 0, FenceBroker(broker, known.incarnation))

    @staticmethod
    def _stall_metadata(nodes: list[Node], until: float) -> None:
        for node in nodes:
            node.metadata_stalled_until = max(node.metadata_stalled_until, until)
