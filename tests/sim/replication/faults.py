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
from tests.sim.crashing_log import take_snapshot
from tests.sim.replication.node import DOWN, UP, Node
from tests.sim.replication.replica_views import ReplicaView
from tests.sim.replication.world import World

POLICIES = ("group", "interval", "os")


class Faults:
    """Schedules the load, faults and admin operations of one simulated cluster."""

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
            self.isolate: 2,
            self.change_network_quality: 2,
            self.false_fence: 3,
            self.depose: 5,
            self.stall_metadata: 3,
            self.fill_disk: 1.5,
            self.break_disk: 0.7,
            self.damage: 1.5,
            self.checkpoint: 2,
            self.jump_clock: 0.7,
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
            self.power_cut_then_kill: 0.5,
            world.traps.late_join: 1.5,
            world.traps.stale_join: 1.5,
            world.traps.change_flush_policy: 1.0,
            world.traps.reset_then_truncate: 1.0,
        }
        self.kinds = list(swarm)
        self.weights = [w * rng.choice((0, 0, 1, 1, 4)) for w in swarm.values()]
        if not any(self.weights):
            self.weights[0] = 1.0
        self.fault_gap = rng.choice((0.15, 0.3, 0.6, 1.5))
        self.load_gap = rng.choice((0.004, 0.01, 0.03))
        self.topic_number = 0
        world.clients.producers.swarm(rng)

    def add_frequent(self, kind: Callable[[], None]) -> None:
        """Add a kind of fault, weighted so that it makes up a quarter of all faults."""
        self.kinds.append(kind)
        self.weights.append(sum(self.weights) / 3)

    # -- the run ----------------------------------------------------------------------------------------------

    def begin(self) -> None:
        """Start the brokers, create topics, and start the load and the faults."""
        world = self.world
        for node in world.nodes.values():
            world.begin(node)
        world.elect()
        world.run_until(world.now + 8.0, lambda: all(n.state == UP for n in world.nodes.values()))
        assert all(n.state == UP for n in world.nodes.values()), "the brokers did not start"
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
            **self.extra_configs(),
        }
        if self.world.broker_settings is not None:
            configs = self.world.broker_settings.leave_to_brokers(configs)
        factor = min(brokers, rng.choice((1, 2, 3, 3, 3)))
        name = f"t{self.topic_number % 3}"
        self.world.propose(0, CreateTopic(name, rng.choice((1, 1, 2, 3)), factor, configs))

    def extra_configs(self) -> dict[str, str]:
        """Return additional configs for new topics."""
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

    # -- choosing targets ------------------------------------------------------------------------------------------

    def any_node(self, state: str = UP) -> Node | None:
        nodes = [n for n in self.world.nodes.values() if n.state == state]
        return self.rng.choice(nodes) if nodes else None

    def any_partition(self) -> PartitionState | None:
        image = self.world.consensus.image
        states = [s for t in image.topics_by_id.values() for s in t.partitions]
        return self.rng.choice(states) if states else None

    def schedule_after(self, after: float, call: Callable[[], None]) -> None:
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
        """Crash a broker in the middle of a disk operation."""
        if node := self.any_node(self.rng.choice((UP, UP, "starting"))):
            node.fs.crash_at(self.rng.randint(1, 25))

    def power_cut_then_kill(self) -> None:
        """Cut the power, then kill the restarting broker. The second restart must still report the loss (B3)."""
        if node := self.any_node():
            self.world.die(node, power=True, back_in=0.05)
            self.schedule_after(
                0.05 + self.rng.random() * 0.02, lambda: self.world.die(node, power=False, back_in=0.05)
            )

    def clean_stop(self) -> None:
        """Resign all leaderships, then stop (B4)."""
        node = self.any_node()
        if node is None or node.engine is None or node.clean_stop_at is not None:
            return
        partitions = [PartitionAtEpoch(*p, r.state.leader_epoch) for p, r in node.engine.replicas.items()]
        self.world.propose(node.id, Resign(node.id, partitions))
        node.clean_stop_at = self.world.now + 0.2

    def pause(self) -> None:
        """Simulate SIGSTOP, and SIGCONT later."""
        if node := self.any_node():
            node.paused_until = self.world.now + self.rng.choice((0.1, 1.0, 2.5, 5.0))

    def stall_metadata(self) -> None:
        """Delay metadata, which causes a zombie leader or a follower that does not know its leader."""
        if node := self.any_node():
            node.metadata_stalled_until = self.world.now + self.rng.choice((0.05, 0.5, 2.0))

    def jump_clock(self) -> None:
        """Make a broker's wall clock jump."""
        if node := self.any_node():
            node.clock.skew_ms += self.rng.choice((-3_600_000, -1000, 1000, 3_600_000, 10**9))

    # -- network ----------------------------------------------------------------------------------------------

    def cut_one_way(self) -> None:
        a, b = self.rng.sample(sorted(self.world.nodes), 2) if len(self.world.nodes) > 1 else (1, 1)
        self._cut([(a, b)])

    def isolate(self) -> None:
        """Isolate one broker from all others."""
        a = self.rng.choice(sorted(self.world.nodes))
        self._cut([pair for b in self.world.nodes for pair in ((a, b), (b, a)) if a != b])

    def _cut(self, links: list[tuple[int, int]]) -> None:
        network = self.world.network
        network.cut.update(links)
        self.schedule_after(self.rng.choice((0.2, 1.0, 3.0, 6.0)), lambda: network.cut.difference_update(links))

    def change_network_quality(self) -> None:
        network, rng = self.world.network, self.rng
        network.loss = rng.choice((0, 0, 0.02, 0.2))
        network.duplication = rng.choice((0, 0, 0.05, 0.3))
        network.reorder = rng.choice((0, 0, 0.05, 0.3))
        network.delay = rng.choice((0.0005, 0.002, 0.002, 0.02))
        self.world.proposal_loss = rng.choice((0, 0, 0.1, 0.4))
        self.world.proposal_duplication = rng.choice((0, 0, 0.2, 0.6))

    # -- disks --------------------------------------------------------------------------------------------------

    def fill_disk(self) -> None:
        if node := self.any_node():
            node.fs.limit_space(self.rng.choice((0, 100, 2000)))
            self.schedule_after(self.rng.choice((0.2, 2.0)), lambda: node.fs.limit_space(None))

    def break_disk(self) -> None:
        """Inject an I/O error, which ends the process (S3)."""
        if node := self.any_node():
            kind = self.rng.choice(("append", "sync", "sync_dir", "rename"))
            node.fs.fail(kind, nth=self.rng.randint(1, 3), error=errno.EIO)

    def damage(self) -> None:
        """Flip one bit of one replica. No other broker is damaged until this one is repaired."""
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
            # After a power cut, damage after the recovery point can pass for a torn write (S4).
            below = min(log._state.recovery_offset, log.flushed_offset)
            view = world.oracle.observe(node, partition)
            found += [(partition, b) for b in view.by_base.values() if b.end <= below and b.end > view.start]
        if not found:
            return
        partition, batch = self.rng.choice(found)
        directory = node.manager.logs[partition].directory
        for path, data in node.fs.all_files().items():
            position = data.find(batch.data) if path.startswith(directory + "/") and path.endswith(".log") else -1
            if position >= 0:
                world.damaged.add((node.id, partition))
                world.oracle.view(node.id, partition).damaged = True
                flip_position = position + self.rng.randrange(21, len(batch.data))
                world.oracle.record_losses(node, partition, lambda n=node, p=path, a=flip_position: n.fs.flip_bit(p, a))
                world.counts["damaged"] += 1
                return

    def checkpoint(self) -> None:
        """Write recovery points, as a real broker does every minute."""
        if (node := self.any_node()) and node.manager is not None:
            with self.world.attempt(node), suppress(StorageFull):
                for log in node.manager.logs.values():
                    take_snapshot(log)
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
        """Make a leader's log diverge (F2 to F5): drop its pushes or their acks, send it records, then fence it."""
        state, rng, world = self.any_partition(), self.rng, self.world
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
        self.schedule_after(fenced_after, lambda: world.propose(0, command))
        self.schedule_after(fenced_after + rng.choice((0.02, 0.1, 0.5)), lambda: network.cut.difference_update(links))

    def resign(self) -> None:
        state = self.any_partition()
        if state is not None and state.leader is not None:
            partition_at_epoch = PartitionAtEpoch(state.topic_id, state.partition, state.leader_epoch)
            self.world.propose(0, Resign(state.leader, [partition_at_epoch]))

    def elect_preferred(self) -> None:
        if state := self.any_partition():
            partition_at_epoch = PartitionAtEpoch(state.topic_id, state.partition, state.leader_epoch)
            self.world.propose(0, ElectPreferred([partition_at_epoch]))

    def _alter(self, key: str, value: str) -> None:
        if state := self.any_partition():
            self.world.propose(0, AlterTopicConfigs(state.topic_id, {key: value}))

    def alter_min_insync(self) -> None:
        self._alter("min.insync.replicas", self.rng.choice("123"))

    def alter_flush(self) -> None:
        if self.world.broker_settings is None or self.rng.random() < 0.3:
            self._alter("flush.policy", self.rng.choice(POLICIES))
        elif state := self.any_partition():
            self.world.propose(0, AlterTopicConfigs(state.topic_id, {}, ["flush.policy"]))

    def recreate_topic(self) -> None:
        """Delete a topic and create another with the same name."""
        if state := self.any_partition():
            topic = self.world.consensus.image.topics_by_id[state.topic_id]
            self.world.propose(0, DeleteTopic(state.topic_id))
            factor = min(len(self.world.nodes), self.rng.choice((1, 2, 3)))
            configs = dict(topic.configs)
            self.schedule_after(
                self.rng.choice((0.01, 0.5)),
                lambda: self.world.propose(0, CreateTopic(topic.name, 1, factor, configs)),
            )

    def add_partitions(self) -> None:
        if state := self.any_partition():
            count = len(self.world.consensus.image.topics_by_id[state.topic_id].partitions)
            if count < 4:
                self.world.propose(0, AddPartitions(state.topic_id, count + 1, count))

    def delete_records(self) -> None:
        self.world.clients.delete_records()

    def unclean_recover(self) -> None:
        """Accept data loss on an offline partition, as an operator would."""
        state = self.any_partition()
        if state is not None:
            self.recover(state)

    def recover(self, state: PartitionState) -> None:
        world = self.world
        if state.leader is not None or state.isr or state.elr:
            return
        image = world.consensus.image
        candidates = [b for b in state.replicas if b in image.brokers and b not in image.fenced]
        candidates = [b for b in candidates if self.is_recoverable(b, state.id)]
        if not candidates:
            return
        broker = self.rng.choice(candidates)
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

    def is_recoverable(self, broker: int, partition: PartitionId) -> bool:
        """Return whether the broker runs and has an undamaged replica of the partition."""
        node = self.world.nodes[broker]
        is_open = node.state == UP and node.log(partition) is not None
        return is_open and not self._is_damaged(node, partition) and (broker, partition) not in self.world.damaged

    def _is_damaged(self, node: Node, partition: PartitionId) -> bool:
        replica = node.engine.replicas.get(partition) if node.engine else None
        return replica is None or replica.damage is not None

    # -- healing --------------------------------------------------------------------------------------------------

    def heal(self) -> None:
        """End all faults, and check that the cluster converges in time (I19)."""
        world = self.world
        world.healing = True
        network = world.network
        network.loss = network.duplication = network.reorder = world.proposal_loss = world.proposal_duplication = 0.0
        network.delay, world.io = 0.002, 0.001
        network.cut.clear()
        network.port_delays.clear()
        for node in world.nodes.values():
            node.fs.heal()
            node.fs.cold_chance = 0.0
            node.paused_until = node.metadata_stalled_until = 0.0
        world.run_until(world.now + 10.0, self.is_converged)
        self.scrub()
        for state in self._states():
            if (
                (state.isr or state.elr)
                and self._has_live_member(state)
                and not world.oracle.histories[state.id].unchecked
            ):
                assert state.leader is not None, f"I19: {state} has live members and no leader after 10 s"
        end = world.now + 60.0
        done = world.run_until(end, self.is_converged)
        world.oracle.check_all()
        assert done, f"I19: not converged after 60 s: {self.convergence_problems()}"
        self.check_final_state()

    def _states(self) -> list[PartitionState]:
        return [s for t in self.world.consensus.image.topics_by_id.values() for s in t.partitions]

    def _has_live_member(self, state: PartitionState) -> bool:
        """Return whether an ISR or ELR member is up and has an undamaged replica."""
        members = [self.world.nodes[b] for b in (*state.isr, *state.elr)]
        return any(n.state == UP and not self._is_damaged(n, state.id) for n in members)

    def scrub(self) -> None:
        """Run the weekly scrub of all replicas now (S5)."""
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

    def is_converged(self) -> bool:
        """Recover offline partitions, then return whether all replicas are in sync and everything is committed."""
        for state in self._states():
            if state.leader is None:
                self.recover(state)
        return not self.convergence_problems()

    def convergence_problems(self) -> list[Any]:
        world, problems = self.world, []
        for state in self._states():
            if world.oracle.histories[state.id].unchecked:
                continue
            if state.leader is None or set(state.isr) != set(state.replicas) or state.reassignment is not None:
                problems.append(state)
                continue
            ends = set()
            leader_log = world.nodes[state.leader].log(state.id)
            start = leader_log.log_start_offset if leader_log is not None else 0
            for broker in state.replicas:
                node = world.nodes[broker]
                log = node.log(state.id)
                if node.engine is None or log is None or state.id not in node.engine.replicas:
                    problems.append((state.id, broker, "no log"))
                    continue
                if node.engine.replicas[state.id].damage is not None:
                    problems.append((state.id, broker, "damaged"))
                ends.add((log.log_end_offset, log.high_watermark))
                if log.log_start_offset < start:
                    problems.append((state.id, broker, "log start", log.log_start_offset))
            if len(ends) != 1 or any(hw != end for end, hw in ends):
                problems.append((state.id, ends))
        return problems

    def check_final_state(self) -> None:
        """Check that all replicas are byte-identical and contain every acknowledged record."""
        world = self.world
        for state in self._states():
            if world.oracle.histories[state.id].unchecked:
                continue
            views: list[ReplicaView] = []
            history = world.oracle.histories[state.id]
            for broker in state.replicas:
                world.oracle.forget(broker, state.id)
                view = world.oracle.observe(world.nodes[broker], state.id)
                assert view is not None and not view.damaged, f"I19: {broker} has no intact replica of {state.id}"
                views.append(view)
                world.oracle.check_has_committed(broker, state.id, view, history)
                world.oracle.check_producers(world.nodes[broker], state.id, view, history)
            start = max(replica_view.start for replica_view in views)
            retained = [
                {b: batch for b, batch in replica_view.by_base.items() if batch.end > start} for replica_view in views
            ]
            assert all(replica_view == retained[0] for replica_view in retained), (
                f"I19: the replicas of {state.id} differ"
            )
