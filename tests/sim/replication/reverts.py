"""Disks that return to an earlier state, clean or not, and the check that no acknowledged record is erased (I23).

A reverted disk breaks the assumptions of most other invariants, so these runs have their own checker. It looks only at
responses and disks. A quorum of a reverted and a stale voter is modelled by dropping the end of the ideal metadata log.
"""

from __future__ import annotations

import re
from collections import defaultdict
from typing import NamedTuple

from flyq.metadata.commands.commands import CreateTopic
from flyq.replica.core.outputs import MoveStart
from flyq.replica.reconcile import drop_quarantined, reconcile
from flyq.storage.datadir.set_aside import find_tails
from flyq.storage.tools import offline
from tests.sim.replication.clients import Clients, DeleteRequest
from tests.sim.replication.commits import PartitionHistory
from tests.sim.replication.faults import Faults
from tests.sim.replication.node import DATA, DOWN, UP, Node
from tests.sim.replication.replica_views import ReplicaView, split
from tests.sim.replication.world import World
from tests.support.sim_filesystem import SimFileSystem

_VALUE = re.compile(rb"<\d+>")


def values_in(chunks):
    return {value for chunk in chunks for value in _VALUE.findall(chunk)}


def durable_values(node):
    def contents(directory):
        for name, entry in directory.live.items():
            if name.endswith(".log"):
                yield bytes(entry.durable)
            elif isinstance(entry.live, dict):
                yield from contents(entry)

    return values_in(contents(node.fs._disk.root))


class Snapshot(NamedTuple):
    fs: SimFileSystem
    applied: int


class RevertOracle:
    """`expected` maps each acknowledged value that no revert has destroyed to its partition and offset."""

    def __init__(self, world):
        self.world = world
        self.evicts = False
        self.expected = {}
        self.histories = defaultdict(PartitionHistory)

    def _ignore(self, *args):
        return []

    committed = recovered = registered = died = flush_failed = step_ended = _ignore
    check_node = check_all = before_frame = after_frame = _ignore

    def view(self, node, partition):
        return ReplicaView()

    def power_cut(self, node, crash):
        crash()

    def record_losses(self, node, partition, fault):
        fault()

    def acknowledged(self, node, partition, request, base, end, value):
        self.expected[_VALUE.match(value)[0]] = partition, base

    def step_begins(self, node, partition, step):
        if isinstance(step, MoveStart):
            self.histories[partition].start = max(self.histories[partition].start, step.offset)

    def reverted(self):
        held = set().union(*map(durable_values, self.world.all_nodes))
        self.expected = {value: place for value, place in self.expected.items() if value in held}

    def reported(self):
        """Return the values in the tails and quarantined logs that the brokers report."""
        values = set()
        for node in self.world.all_nodes:
            reports = node.manager.unacknowledged_tails
            places = [(t.path, t.first_offset) for t in find_tails(node.fs, DATA) if t.describe() in reports]
            for path, first in places + [(f"{DATA}/{path}", 0) for path in node.manager.quarantined()]:
                values |= values_in(bytes(batch.data) for batch in offline.read_batches(node.fs, path, first))
        return values

    def unserved(self):
        """Return the expected values that are neither served nor deleted. The cluster must have converged."""
        served = set()
        for partition in self.world.partitions():
            logs = [
                self.world.nodes[b].log(partition) for b in self.world.consensus.image.partition(partition).replicas
            ]
            start = max(log.log_start_offset for log in logs)
            first, *others = ([b.data for c in log.stream_from_offset(start) for b in split(c)] for log in logs)
            assert all(other == first for other in others), f"I2: the replicas of {partition} differ"
            served |= values_in(first)
        return {value for value, (p, offset) in self.expected.items() if offset >= self.histories[p].start} - served


class RevertClients(Clients):
    """Only writes and deletes: the checks of reads and of producer state assume that no record is lost."""

    produce_idempotent = fetch = Clients.produce

    def on_response(self, node, response):
        if not isinstance(response.request, DeleteRequest):
            super().on_response(node, response)


class QuarantiningNode(Node):
    def _registered(self):
        plan = reconcile(self._partitions_on_disk(), self.manager.logs, self.image, {}, self.id)
        self.manager.quarantine(*plan.quarantine)
        self.offline.update(plan.quarantine)
        super()._registered()

    def tick(self, process_number):
        if self.state == UP and (command := drop_quarantined(self.offline, self.image, self.id)):
            self.world.propose(self.id, command)
        super().tick(process_number)


class RevertWorld(World):
    oracle_class = RevertOracle
    clients_class = RevertClients

    def __init__(self, seed, brokers):
        super().__init__(seed, brokers, QuarantiningNode)

    def snapshot(self, node):
        return Snapshot(node.fs.fork(self.rng.getrandbits(32)), len(self.consensus.committed))

    def revert(self, node, snapshot):
        """Replace the disk of a broker that is down, and boot its machine."""
        assert node.state == DOWN
        self.trace("revert", node.id)
        self.counts["disk reverted"] += 1
        node.fs, node.applied = snapshot.fs.fork(self.rng.getrandbits(32)), min(node.applied, snapshot.applied)
        self.oracle.reverted()
        node.fs.crash()

    def forget_metadata(self, index):
        """Drop the commands after `index`, and the messages in flight. Every broker must be down."""
        self.trace("metadata rolled back", index)
        self.counts["metadata rolled back"] += 1
        self.consensus.machine.image = self.consensus.image_at(index)
        del self.consensus.committed[index:]
        self.events = sorted(event for event in self.events if event[2] not in (self.commit, self.deliver))
        for node in self.all_nodes:
            node.applied = min(node.applied, index)

    def stop_all(self, delays):
        """Cut the power of every broker, and start each after its delay."""
        for node in self.all_nodes:
            self.die(node, power=True, back_in=delays[node.id])


class RevertFaults(Faults):
    def __init__(self, world):
        super().__init__(world)
        usual = (
            *(self.kill, self.power_cut, self.power_cut_many, self.crash_soon, self.clean_stop, self.pause),
            *(self.cut_one_way, self.isolate, self.change_network_quality, self.false_fence, self.depose),
            *(self.stall_metadata, self.fill_disk, self.checkpoint, self.resign, self.elect_preferred),
            *(self.alter_min_insync, self.delete_records, self.slow_disk, self.unclean_recover),
        )
        weights = dict(zip(self.kinds, self.weights, strict=True))
        self.kinds, self.weights = list(usual), [weights[kind] + 0.1 for kind in usual]
        self.add_frequent(self.take_snapshot)
        self.add_frequent(self.revert_disk)
        self.snapshots, self.acked = [], 0
        self.fault_gap, self.load_gap = max(self.fault_gap, 0.5), 0.05
        self.forgets_metadata = self.rng.random() < 0.3

    def create_topic(self):
        self.topic_number += 1
        configs = {"segment.bytes": "4096", "min.insync.replicas": self.rng.choice("12223")}
        self.world.propose(0, CreateTopic(f"t{self.topic_number}", 2, self.rng.choice((2, 3, 3, 3)), configs))

    def take_snapshot(self):
        if node := self.any_node():
            if self.rng.random() < 0.2:
                self.world.clean_stop(node)
            self.snapshots.append((node, self.world.snapshot(node)))

    def revert_disk(self):
        world, rng = self.world, self.rng
        if not self.snapshots or world.counts["acked"] == self.acked:
            return  # the cluster has not served since the last revert
        self.acked = world.counts["acked"]
        node, snapshot = rng.choice(self.snapshots[-3:])
        if rng.random() < 0.7:
            world.stop_all({number: rng.choice((0.05, 0.3, 1.0, 8.0)) + rng.random() for number in world.nodes})
            if self.forgets_metadata:
                world.forget_metadata(snapshot.applied)
                self.snapshots.clear()
        else:
            world.die(node, power=True)
        world.revert(node, snapshot)

    def convergence_problems(self):
        return super().convergence_problems() + [node.id for node in self.world.all_nodes if node.state != UP]

    def heal(self):
        for node in self.world.all_nodes:
            self.world.after(0.1, self.world.begin, node)
        super().heal()

    def check_final_state(self):
        oracle = self.world.oracle
        unserved = oracle.unserved()
        self.world.counts["kept and reported"] += len(unserved)
        erased = sorted(oracle.expected[value] for value in unserved - oracle.reported())
        assert not erased, f"I23: {len(erased)} acknowledged batches are neither served nor reported: {erased[:3]}"
