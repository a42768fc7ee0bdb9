"""Fault injection by swarm testing: each seed chooses which faults occur and how often.

Some seeds therefore hit one kind of fault a hundred times, and others hit every kind.
"""

from __future__ import annotations

import errno
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from flyq.metadata.commands.commands import (
    AddPartitions,
    AlterTopicConfigs,
    CreateTopic,
    DeleteTopic,
    ElectPreferred,
    FenceBroker,
    PartitionAtEpoch,
    Resign,
    UncleanRecover,
)
from flyq.metadata.image.image import PartitionState
from flyq.model.errors import StorageFull
from flyq.model.ids import PartitionId
from tests.sim.replication.copies import Shadow
from tests.sim.replication.node import DOWN, UP, Node
from tests.sim.replication.world import World

POLICIES = ("group", "interval", "os")


class Faults:
    """Schedules load, faults and administration of one world."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.rng = rng = world.rng
        swarm: dict[Callable[[], None], float] = {
            self.kill: 4,
            self.power_cut: 4,
            self.power_cut_many: 1,
            self.crash_soon: 3,
            self.clean_stop: 1,
            self.pause: 3,
            self.cut_one_way: 3,
            self.cut_off: 2,
            self.network_weather: 2,
            self.false_fence: 3,
            self.depose: 5,
            self.stall_metadata: 3,
            self.fill_disk: 1.5,
            self.break_disk: 0.7,
            self.damage: 1.5,
            self.checkpoint: 2,
            self.step_clock: 0.7,
            self.resign: 2,
            self.elect_preferred: 2,
            self.alter_min_insync: 1.5,
            self.alter_flush: 1.5,
            self.recreate_topic: 0.6,
            self.add_partitions: 0.2,
            self.delete_records: 2,
            self.cold_cache: 0.5,
            self.slow_disk: 1,
            self.unclean_recover: 0.5,
            self.lossy_twice: 0.5,
            world.traps.late_join: 1.5,
            world.traps.stale_join: 1.5,
            world.traps.flush_surprise: 1.0,
            world.traps.start_over: 1.0,
        }
        self.kinds = list(swarm)
        self.weights = [w * rng.choice((0, 0, 1, 1, 4)) for w in swarm.values()]
        if not any(self.weights):
            self.weights[0] = 1.0
        self.fault_gap = rng.choice((0.15, 0.3, 0.6, 1.5))
        self.load_gap = rng.choice((0.004, 0.01, 0.03))
        self.topic_number = 0
        world.clients.producers.swarm(rng)

    def often(self, kind: Callable[[], None]) -> None:
        """Every fourth fault is this one."""
        self.kinds.append(kind)
        self.weights.append(sum(self.weights) / 3)

    # -- the run ----------------------------------------------------------------------------------------------

    def begin(self) -> None:
        """Brokers up, topics there."""
        world = self.world
        for node in world.nodes.values():
            world.begin(node)
        world.elect()
        world.run_until(world.now + 8.0, lambda: all(n.state == UP for n in world.nodes.values()))
        assert all(n.state == UP for n in world.nodes.values()), "the brokers do not come up"
        for _ in range(self.rng.choice((1, 1, 2))):
            self.create_topic()
        world.run_until(world.now + 1.0)
        self.load()
        self.fault()

    def create_topic(self) -> None:
        rng, brokers = self.rng, len(self.world.nodes)
        self.topic_number += 1
        configs = {
            "flush.policy": rng.choice(("group", "group", "interval", "os")),
            "flush.ms": "150",
            "segment.bytes": str(rng.choice((4096, 8192, 65536))),
            "min.insync.replicas": str(rng.choice((1, 2, 2, 2, 3))),
            **self.more_configs(),
        }
        factor = min(brokers, rng.choice((1, 2, 3, 3, 3)))
        name = f"t{self.topic_number % 3}"
        self.world.propose(0, CreateTopic(name, rng.choice((1, 1, 2, 3)), factor, configs))

    def more_configs(self) -> dict[str, str]:
        """What else a new topic is made with."""
        return {}

    def load(self) -> None:
        world, rng = self.world, self.rng
        if world.healing:
            return
        world.after(self.load_gap * rng.expovariate(1.0), self.load)
        chance = rng.random()
        if chance < 0.35:
            world.clients.produce_idempotent()
        elif chance < 0.75:
            world.clients.produce()
        else:
            world.clients.fetch()

    def fault(self) -> None:
        world, rng = self.world, self.rng
        if world.healing:
            return
        world.after(self.fault_gap * rng.expovariate(1.0), self.fault)
        kind = rng.choices(self.kinds, self.weights)[0]
        world.trace("fault", kind.__name__)
        world.count(f"fault {kind.__name__}")
        kind()

    # -- whom it meets ------------------------------------------------------------------------------------------

    def any_node(self, state: str = UP) -> Node | None:
        nodes = [n for n in self.world.nodes.values() if n.state == state]
        return self.rng.choice(nodes) if nodes else None

    def any_state(self) -> PartitionState | None:
        image = self.world.consensus.image
        states = [s for t in image.topics_by_id.values() for s in t.partitions]
        return self.rng.choice(states) if states else None

    def lift(self, after: float, call: Callable[[], None]) -> None:
        self.world.after(after, call)

    # -- processes and machines -----------------------------------------------------------------------------------

    def kill(self) -> None:
        if node := self.any_node():
            self.world.die(node, power=False)

    def power_cut(self) -> None:
        if node := self.any_node():
            self.world.die(node, power=True)

    def power_cut_many(self) -> None:
        nodes = [n for n in self.world.nodes.values() if n.state != DOWN]
        count = self.rng.choice((2, len(nodes), len(nodes)))
        for node in self.rng.sample(nodes, min(count, len(nodes))):
            self.world.die(node, power=True)

    def crash_soon(self) -> None:
        """In the middle of an operation on the disk."""
        if node := self.any_node(self.rng.choice((UP, UP, "starting"))):
            node.fs.crash_at(self.rng.randint(1, 25))

    def lossy_twice(self) -> None:
        """A power cut, and a kill while it starts again (B3: the second must not wash the first clean)."""
        if node := self.any_node():
            self.world.die(node, power=True, back_in=0.05)
            self.lift(0.05 + self.rng.random() * 0.02, lambda: self.world.die(node, power=False, back_in=0.05))

    def clean_stop(self) -> None:
        """B4: resign everything, then stop."""
        node = self.any_node()
        if node is None or node.engine is None or node.clean_stop_at is not None:
            return
        led = [PartitionAtEpoch(*p, r.state.leader_epoch) for p, r in node.engine.replicas.items()]
        self.world.propose(node.id, Resign(node.id, led))
        node.clean_stop_at = self.world.now + 0.2

    def pause(self) -> None:
        """SIGSTOP, and a wake-up later."""
        if node := self.any_node():
            node.paused_until = self.world.now + self.rng.choice((0.1, 1.0, 2.5, 5.0))

    def stall_metadata(self) -> None:
        """Metadata comes late: a zombie leader, or a follower that does not know its leader."""
        if node := self.any_node():
            node.metadata_stalled_until = self.world.now + self.rng.choice((0.05, 0.5, 2.0))

    def step_clock(self) -> None:
        """Somebody sets the clock."""
        if node := self.any_node():
            node.clock.skew_ms += self.rng.choice((-3_600_000, -1000, 1000, 3_600_000, 10**9))

    # -- network ----------------------------------------------------------------------------------------------

    def cut_one_way(self) -> None:
        a, b = self.rng.sample(sorted(self.world.nodes), 2) if len(self.world.nodes) > 1 else (1, 1)
        self._cut([(a, b)])

    def cut_off(self) -> None:
        """One broker from all others."""
        a = self.rng.choice(sorted(self.world.nodes))
        self._cut([pair for b in self.world.nodes for pair in ((a, b), (b, a)) if a != b])

    def _cut(self, links: list[tuple[int, int]]) -> None:
        network = self.world.network
        network.cut.update(links)
        self.lift(self.rng.choice((0.2, 1.0, 3.0, 6.0)), lambda: network.cut.difference_update(links))

    def network_weather(self) -> None:
        network, rng = self.world.network, self.rng
        network.loss = rng.choice((0, 0, 0.02, 0.2))
        network.duplication = rng.choice((0, 0, 0.05, 0.3))
        network.reorder = rng.choice((0, 0, 0.05, 0.3))
        network.delay = rng.choice((0.0005, 0.002, 0.002, 0.02))
        self.world.proposal_loss = rng.choice((0, 0, 0.1, 0.4))
        self.world.proposal_copies = rng.choice((0, 0, 0.2, 0.6))

    # -- disks --------------------------------------------------------------------------------------------------

    def fill_disk(self) -> None:
        if node := self.any_node():
            node.fs.limit_space(self.rng.choice((0, 100, 2000)))
            self.lift(self.rng.choice((0.2, 2.0)), lambda: node.fs.limit_space(None))

    def break_disk(self) -> None:
        """S3: an error of the disk ends the process."""
        if node := self.any_node():
            kind = self.rng.choice(("append", "sync", "sync_dir", "rename"))
            node.fs.fail(kind, nth=self.rng.randint(1, 3), error=errno.EIO)

    def damage(self) -> None:
        """One bit of one copy; no second broker before the first is whole again."""
        world = self.world
        node = self.any_node()
        if node is None or node.manager is None or any(n != node.id for n, _ in world.damaged):
            return
        found = []
        for partition, log in sorted(node.manager.logs.items()):
            state = world.consensus.image.partition(partition)
            others = {*state.isr, *state.elr} - {node.id} if state is not None else set()
            if not any(world.nodes[b].state == UP for b in others):
                continue  # not a minority
            if state is not None and state.target == (node.id,):
                continue  # about to be the only replica
            # what a crash finds broken behind the recovery point is a torn tail (S4)
            below = min(log._state.recovery_offset, log.flushed_offset)
            shadow = world.oracle.look(node, partition)
            found += [(partition, b) for b in shadow.by_base.values() if b.end <= below and b.end > shadow.start]
        if not found:
            return
        partition, batch = self.rng.choice(found)
        directory = node.manager.logs[partition].directory
        for path, data in node.fs.all_files().items():
            at = data.find(batch.data) if path.startswith(directory + "/") and path.endswith(".log") else -1
            if at >= 0:
                world.damaged.add((node.id, partition))
                world.oracle.shadow(node.id, partition).damaged = True
                place = at + self.rng.randrange(21, len(batch.data))
                world.oracle.takes(node, partition, lambda n=node, p=path, a=place: n.fs.flip_bit(p, a))
                world.counts["damaged"] += 1
                return

    def checkpoint(self) -> None:
        """Recovery points are written (in a real broker every minute)."""
        if (node := self.any_node()) and node.manager is not None:
            with self.world.attempt(node), suppress(StorageFull):
                for log in node.manager.logs.values():
                    log.checkpoint()
                node.manager.checkpoint()

    def cold_cache(self) -> None:
        if node := self.any_node():
            node.fs.cold_chance = self.rng.choice((0, 0.3))

    def slow_disk(self) -> None:
        self.world.io = self.rng.choice((0.0002, 0.001, 0.02, 0.1))

    # -- administration -------------------------------------------------------------------------------------------

    def false_fence(self) -> None:
        node = self.any_node()
        known = self.world.consensus.image.brokers.get(node.id) if node else None
        if node and known:
            self.world.propose(0, FenceBroker(node.id, known.incarnation))

    def depose(self) -> None:
        """A leader that takes records which reach nobody, or whose acks do not, and is fenced: its log parts from the
        others' (F2 to F5)."""
        state, rng, world = self.any_state(), self.rng, self.world
        if state is None or len(state.isr) < 2 or state.leader is None or world.nodes[state.leader].state != UP:
            return
        node, network = world.nodes[state.leader], world.network
        others = [b for b in state.replicas if b != node.id and rng.random() < 0.8]
        links = [pair for b in others for pair in rng.choice((((node.id, b),), ((node.id, b),), ((b, node.id),)))]
        network.cut.update(links)
        fenced_after = rng.choice((0.01, 0.05, 0.2))
        for _ in range(rng.randint(1, 8)):
            world.after(rng.random() * fenced_after, world.clients.produce_at, node, state.id)
        known = world.consensus.image.brokers[node.id]
        command = FenceBroker(node.id, known.incarnation)
        self.lift(fenced_after, lambda: world.propose(0, command))
        self.lift(fenced_after + rng.choice((0.02, 0.1, 0.5)), lambda: network.cut.difference_update(links))

    def resign(self) -> None:
        state = self.any_state()
        if state is not None and state.leader is not None:
            named = PartitionAtEpoch(state.topic_id, state.partition, state.leader_epoch)
            self.world.propose(0, Resign(state.leader, [named]))

    def elect_preferred(self) -> None:
        if state := self.any_state():
            named = PartitionAtEpoch(state.topic_id, state.partition, state.leader_epoch)
            self.world.propose(0, ElectPreferred([named]))

    def _alter(self, key: str, value: str) -> None:
        if state := self.any_state():
            self.world.propose(0, AlterTopicConfigs(state.topic_id, {key: value}))

    def alter_min_insync(self) -> None:
        self._alter("min.insync.replicas", self.rng.choice("123"))

    def alter_flush(self) -> None:
        self._alter("flush.policy", self.rng.choice(POLICIES))

    def recreate_topic(self) -> None:
        """Deleted, and another one made under the same name."""
        if state := self.any_state():
            topic = self.world.consensus.image.topics_by_id[state.topic_id]
            self.world.propose(0, DeleteTopic(state.topic_id))
            factor = min(len(self.world.nodes), self.rng.choice((1, 2, 3)))
            configs = dict(topic.configs)
            self.lift(
                self.rng.choice((0.01, 0.5)),
                lambda: self.world.propose(0, CreateTopic(topic.name, 1, factor, configs)),
            )

    def add_partitions(self) -> None:
        if state := self.any_state():
            count = len(self.world.consensus.image.topics_by_id[state.topic_id].partitions)
            if count < 4:
                self.world.propose(0, AddPartitions(state.topic_id, count + 1, count))

    def delete_records(self) -> None:
        self.world.clients.delete_records()

    def unclean_recover(self) -> None:
        """An operator gives up on what is lost."""
        state = self.any_state()
        if state is not None:
            self.recover(state)

    def recover(self, state: PartitionState) -> None:
        world = self.world
        if state.leader is not None or state.isr or state.elr:
            return
        image = world.consensus.image
        able = [b for b in state.replicas if b in image.brokers and b not in image.fenced]
        able = [b for b in able if world.nodes[b].state == UP and world.nodes[b].log(state.id) is not None]
        able = [b for b in able if not self._is_damaged(world.nodes[b], state.id)]
        able = [b for b in able if (b, state.id) not in world.damaged]
        if not able:
            return
        broker = self.rng.choice(able)
        command = UncleanRecover(
            state.topic_id,
            state.partition,
            state.leader_epoch,
            state.partition_epoch,
            broker,
            image.brokers[broker].incarnation,
            "sim",
            "test",
        )
        world.propose(0, command)

    def _is_damaged(self, node: Node, partition: PartitionId) -> bool:
        replica = node.engine.replicas.get(partition) if node.engine else None
        return replica is None or replica.damage is not None

    # -- healing --------------------------------------------------------------------------------------------------

    def heal(self) -> None:
        """I19: everything works again; within its time the cluster is whole."""
        world = self.world
        world.healing = True
        network = world.network
        network.loss = network.duplication = network.reorder = world.proposal_loss = world.proposal_copies = 0.0
        network.delay, world.io = 0.002, 0.001
        network.cut.clear()
        for node in world.nodes.values():
            node.fs.heal()
            node.fs.cold_chance = 0.0
            node.paused_until = node.metadata_stalled_until = 0.0
        world.run_until(world.now + 10.0, self.whole)
        self.scrub()
        for state in self._states():
            if (state.isr or state.elr) and self._live(state) and not world.oracle.truths[state.id].void:
                assert state.leader is not None, f"I19: {state} has live members and no leader after 10 s"
        end = world.now + 60.0
        done = world.run_until(end, self.whole)
        world.oracle.deep()
        assert done, f"I19: not whole after 60 s: {self.why_not()}"
        self.final()

    def _states(self) -> list[PartitionState]:
        return [s for t in self.world.consensus.image.topics_by_id.values() for s in t.partitions]

    def _live(self, state: PartitionState) -> bool:
        """Is there a member whose copy is served? (A damaged one may have to go first.)"""
        members = [self.world.nodes[b] for b in (*state.isr, *state.elr)]
        return any(n.state == UP and not self._is_damaged(n, state.id) for n in members)

    def scrub(self) -> None:
        """S5: a weekly look at everything, now."""
        for node in self.world.nodes.values():
            if node.engine is None:
                continue
            for partition, replica in list(node.engine.replicas.items()):
                log = node.log(partition)
                if log is None or replica.damage is not None:
                    continue
                try:
                    for _ in log.stream_from_offset(log.log_start_offset):
                        pass
                except Exception as error:
                    replica.damaged(error, node.now())  # type: ignore[arg-type]
            node.flush_outputs()

    def whole(self) -> bool:
        """ISR = replicas, all logs the same, HW = LEO."""
        for state in self._states():
            if state.leader is None:
                self.recover(state)
        return not self.why_not()

    def why_not(self) -> list[Any]:
        world, found = self.world, []
        for state in self._states():
            if world.oracle.truths[state.id].void:
                continue
            if state.leader is None or set(state.isr) != set(state.replicas) or state.reassignment is not None:
                found.append(state)
                continue
            ends = set()
            led = world.nodes[state.leader].log(state.id)
            start = led.log_start_offset if led is not None else 0
            for broker in state.replicas:
                node = world.nodes[broker]
                log = node.log(state.id)
                if node.engine is None or log is None or state.id not in node.engine.replicas:
                    found.append((state.id, broker, "no log"))
                    continue
                if node.engine.replicas[state.id].damage is not None:
                    found.append((state.id, broker, "damaged"))
                ends.add((log.log_end_offset, log.high_watermark))
                if log.log_start_offset < start:
                    found.append((state.id, broker, "log start", log.log_start_offset))
            if len(ends) != 1 or any(hw != end for end, hw in ends):
                found.append((state.id, ends))
        return found

    def final(self) -> None:
        """All copies are byte-identical and hold all that was acknowledged."""
        world = self.world
        for state in self._states():
            if world.oracle.truths[state.id].void:
                continue
            copies: list[Shadow] = []
            truth = world.oracle.truths[state.id]
            for broker in state.replicas:
                world.oracle.forget(broker, state.id)
                shadow = world.oracle.look(world.nodes[broker], state.id)
                assert shadow is not None and not shadow.damaged, f"I19: {broker} has no whole copy of {state.id}"
                copies.append(shadow)
                world.oracle.has_all(broker, state.id, shadow, truth)
                world.oracle.same_producers(world.nodes[broker], state.id, shadow, truth)
            start = max(copy.start for copy in copies)
            rest = [{b: batch for b, batch in copy.by_base.items() if batch.end > start} for copy in copies]
            assert all(copy == rest[0] for copy in rest), f"I19: the copies of {state.id} differ"
