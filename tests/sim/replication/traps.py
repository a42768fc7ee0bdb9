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

PATIENCE = 3.0


class Traps:
    """`proposed` sees what brokers propose; a trap that is set waits for the next proposal that adds somebody. `sent`
    sees what they send each other."""

    def __init__(self, world: World) -> None:
        self.world = world
        self._set = ""
        self._until = 0.0
        self._kept: dict[tuple[int, int], list[Message]] = {}
        """Of each link that is listened to: frames with acknowledgements."""

    def late_join(self) -> None:
        """M3: whoever is to join loses power, and is back before the proposal is decided."""
        self._set, self._until = "late", self.world.now + PATIENCE

    def stale_join(self) -> None:
        """M3: whoever has joined is cut from its leader and fenced, so that it lags; a copy of the proposal comes."""
        self._set, self._until = "stale", self.world.now + PATIENCE

    def slow_join(self) -> None:
        """L7: a proposal to add a replica is committed late, and that replica misses the writes in between."""
        self._set, self._until = "slow", self.world.now + PATIENCE

    def proposed(self, node_id: int, command: Command) -> bool:
        """True when the trap has taken the proposal."""
        if not self._set or not isinstance(command, AlterIsr) or self.world.healing:
            return False
        if self.world.now > self._until:
            self._set = ""
            return False
        image = self.world.consensus.image
        for proposal in command.proposals:
            state = image.partition(PartitionId(proposal.topic_id, proposal.partition))
            joining = self._joining(proposal, state)
            if state is not None and joining is not None:
                trap, self._set = self._set, ""
                self.world.counts[f"trap {trap}"] += 1
                spring = {"late": self._late, "stale": self._stale, "slow": self._slow}[trap]
                return spring(node_id, command, joining)
        return False

    def _joining(self, proposal: IsrProposal, state: PartitionState | None) -> Node | None:
        if state is None or state.leader is None:
            return None
        policy = self.world.consensus.image.topics_by_id[state.topic_id].configs.get("flush.policy")
        if self._set == "late" and policy == "group":
            return None  # it would lose nothing
        nodes = [self.world.nodes[b] for b in proposal.isr if b not in state.isr]
        return next((node for node in nodes if node.state == UP), None)

    def _late(self, node_id: int, command: Command, node: Node) -> bool:
        """It lacks what it lost, for its leader does not reach it."""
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

    def flush_surprise(self) -> None:
        """L6: records that no disk has are committed; then the policy becomes `group` for the leader alone, copies of
        their requests come, and followers leave the ISR meanwhile."""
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
        world.after(0.05, self._hold, followers, world.now + rng.choice((1.0, 2.0)))
        world.after(0.051, world.propose, 0, AlterTopicConfigs(state.topic_id, {"flush.policy": "group"}))
        for number in range(30):
            world.after(0.055 + 0.02 * number, world.clients.producers.repeat, leader, state.id)
        if rng.random() < 0.5:
            for node in followers:
                self._fence(node.id, 0.4)

    def start_over(self) -> None:
        """F6, P2: a follower that fell behind the log's start begins anew while its leader has records that reach
        nobody else; then another one leads, and they are cut."""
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
        """L4: what a follower acknowledges reaches nobody else, and is cut under another leader. Then the first one
        leads again, and hears the old acknowledgements once more while new records do not come to the follower."""
        world, rng = self.world, self.world.rng
        states = [s for t in world.consensus.image.topics_by_id.values() for s in t.partitions if len(s.isr) > 2]
        states = [s for s in states if s.leader == s.replicas[0] and all(world.nodes[b].state == UP for b in s.isr)]
        if not states:
            return
        state = rng.choice(states)
        first, following, *others = (b for b in state.replicas if b in state.isr)
        link = (others[0], first)
        kept = self._kept[link] = list[Message]()
        self._cut({(first, other) for other in (following, *others[1:])}, 0.0, 0.1)
        for number in range(8):
            world.after(0.005 * number, world.clients.produce_at, world.nodes[first], state.id)
        self._fence(first, 0.06)
        world.after(0.08, self._kept.pop, link, None)
        world.after(0.1, self._lead_again, state, others[0], kept, world.now + 2 * PATIENCE)

    def sent(self, message: Message) -> None:
        """Brokers send each other a frame."""
        kept = self._kept.get((message.sender, message.receiver))
        if kept is not None and message.content.acks:
            kept.append(message)

    def _lead_again(self, before: PartitionState, follower: int, kept: list[Message], until: float) -> None:
        """Ask for it until it is so."""
        world, first = self.world, before.replicas[0]
        state = world.consensus.image.partition(before.id)
        if state is None or world.now > until or world.healing:
            return
        if state.leader != first or state.leader_epoch == before.leader_epoch or follower not in state.isr:
            world.propose(0, ElectPreferred([PartitionAtEpoch(*state.id, state.leader_epoch)]))
            world.after(0.1, self._lead_again, before, follower, kept, until)
            return
        world.counts["trap late acks"] += 1
        self._cut({(first, follower)}, 0.0, 0.4)
        for number in range(16):
            world.after(0.005 * number, world.clients.produce_at, world.nodes[first], state.id)
        for wait in (0.1, 0.2, 0.3):
            for message in kept:
                world.after(wait, world.deliver, message)

    def _fence(self, broker: int, after: float) -> None:
        known = self.world.consensus.image.brokers.get(broker)
        if known is not None:
            self.world.after(after, self.world.propose, 0, FenceBroker(broker, known.incarnation))

    @staticmethod
    def _hold(nodes: list[Node], until: float) -> None:
        for node in nodes:
            node.metadata_stalled_until = max(node.metadata_stalled_until, until)
