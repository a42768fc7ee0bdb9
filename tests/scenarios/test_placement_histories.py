"""After any history, a cluster survives each rack and a rebalance evens the leaders, or the command said why not.

The history runs the real metadata state machine and decision logic. Replicas catch up at once.
"""

from __future__ import annotations

from collections import Counter
from random import Random

import pytest

from flyq.broker.monitoring.collectors import rack_snapshots
from flyq.broker.services.admin.placer import Placer
from flyq.cli.state.placement import leader_warnings, loss_warnings
from flyq.client.admin.planner import Planner
from flyq.metadata.commands import commands as c
from flyq.metadata.commands.group_commands import CreateOffsetsTopic, SpreadCoordinators
from flyq.model.feature_levels import HIGHEST_LEVEL
from flyq.model.ids import TopicPartition
from flyq.model.racks import choose_voters
from flyq.model.reports.survival import Layout, Partition
from flyq.telemetry.metrics import single_snapshot
from tests.support.metadata.cluster import MetadataCluster


class History:
    def __init__(self, seed: int) -> None:
        self.random, self.cluster = Random(seed), MetadataCluster(0)
        racks = [*"abc", *self.random.choices("abc", k=self.random.randrange(3))]
        self.racks = dict(enumerate(self.random.sample(racks, len(racks)), 1))
        for broker in self.racks:
            self.start(broker)
        self.cluster.do(c.SetFeatureLevel(HIGHEST_LEVEL))
        self.cluster.do(CreateOffsetsTopic())
        self.voters = choose_voters(self.racks, self.racks, 3)
        self.warnings: list[str] = []

    def states(self):
        topics = self.cluster.image.topics_by_id.values()
        return {TopicPartition(topic.name, state.partition): state for topic in topics for state in topic.partitions}

    def replicas(self):
        return {tp: list(state.target) for tp, state in self.states().items()}

    def live(self):
        return sorted(self.racks.keys() - self.cluster.image.fenced)

    def fatal_racks(self, groups):
        """Return the racks with two of three voters or replicas. This is independent of the product's rule."""
        return {rack for group in groups for rack, count in Counter(map(self.racks.get, group)).items() if count > 1}

    def start(self, broker, **options):
        self.cluster.register(broker, rack=self.racks[broker], level=HIGHEST_LEVEL, **options)
        self.catch_up()

    def catch_up(self):
        live = set(self.live())
        for tp, state in self.states().items():
            if state.leader is not None and (state.reassignment or set(state.isr) != live.intersection(state.replicas)):
                self.cluster.set_isr(sorted(live.intersection(state.replicas)), *tp)

    def change(self, targets, voters, racks):
        """Warn as a command does, and make the change."""
        states, votes = self.states(), frozenset(self.voters)
        partitions = [Partition(*tp, frozenset(it.original), frozenset(), 2) for tp, it in states.items()]
        before = Layout(votes, votes, partitions).when_healthy()
        self.warnings = list(loss_warnings(before, before.after(targets, voters), self.racks, racks))
        if targets:
            self.cluster.do(c.ReassignPartitions([c.PartitionTarget(*states[tp].id, to) for tp, to in targets.items()]))
        self.voters, self.racks = voters, racks
        self.catch_up()
        assert self.named_racks() == self.fatal_racks([voters, *self.replicas().values()])

    def named_racks(self):
        return {rack for rack in "abcd" if any(f"loss of rack {rack}," in warning for warning in self.warnings)}

    def create(self):
        old, count = self.replicas(), self.random.randint(1, 12)
        name = self.random.choice("vwxyz")
        command = c.CreateTopic(name, count, self.random.choice((1, 3, 3, 3)))
        if topic := self.cluster.image.topic(name):
            command = c.AddPartitions(topic.topic_id, len(topic.partitions) + count, len(topic.partitions))
        with Placer(lambda: self.cluster.image).placed(command) as placed:
            self.cluster.do(placed)
        for state in (state for tp, state in self.states().items() if tp not in old):
            assert state.leader == state.replicas[0] and len(state.isr) >= min(2, len(state.replicas))
            assert len(set(self.racks.values())) < 3 or not self.fatal_racks([state.replicas])

    def grow(self):
        broker = max({*self.racks, *self.cluster.image.roster.removed}) + 1
        self.racks[broker] = self.random.choice("abcabcd")
        self.cluster.do(c.AddBroker(broker))
        self.start(broker)

    def restart(self):
        self.cluster.fence(broker := self.random.choice(self.live()))
        self.random.choice((self.create, self.create, self.rebalance))()
        self.start(broker)

    def replace(self):
        self.cluster.fence(broker := self.random.choice(self.live()))
        self.change({}, self.voters, self.racks | {broker: self.random.choice(3 * self.racks[broker] + "abc")})
        self.start(broker, tried=[])

    def decommission(self):
        if len(self.racks) == 3:
            return
        broker, *others = self.random.sample(self.live(), len(self.racks))
        was_safe = not self.fatal_racks([self.voters, *self.replicas().values()])
        voters = choose_voters(self.racks, others, 3, keep=[voter for voter in self.voters if voter != broker])
        planner = Planner(self.racks, others, self.replicas())
        planner.drain(self.replicas(), [broker])
        self.cluster.do(c.DrainBroker(broker, True))
        self.change(planner.replicas, voters, self.racks)
        self.cluster.do(c.RemoveBroker(broker))
        del self.racks[broker]
        if was_safe:
            assert bool(self.warnings) == (len(set(self.racks.values())) < 3)

    def rebalance(self):
        down = self.cluster.image.fenced
        planner = Planner(self.racks, self.live(), self.replicas())
        planner.rebalance()
        self.change(planner.replicas, self.voters, self.racks)
        assert down or len(set(self.racks.values())) < 3 or not self.fatal_racks(self.replicas().values())
        said = "".join(leader_warnings(planner.replicas, self.racks, down))
        assert down or not said
        for topic in self.cluster.image.topics_by_id.values():
            assert is_even([state.target[0] for state in topic.partitions], self.racks) or "is down" in said
        again = Planner(self.racks, self.live(), self.replicas())
        again.rebalance()
        assert again.replicas == planner.replicas
        self.cluster.do(SpreadCoordinators())
        assert is_even([partition.coordinator for partition in self.cluster.image.groups.partitions], self.live())

    def check(self):
        fatal, count = self.fatal_racks([self.voters, *self.replicas().values()]), len(set(self.racks.values()))
        assert not fatal or self.named_racks()
        metric = single_snapshot("flyq_cluster_racks_critical", len(fatal) if count > 1 else 0)
        assert metric in list(rack_snapshots(self.cluster.image, self.voters))


def is_even(holders, brokers):
    counts = [holders.count(broker) for broker in brokers]
    return max(counts) - min(counts) <= 1


@pytest.mark.slow
@pytest.mark.parametrize("first_seed", [0, 50])
def test_any_history_survives_a_rack_or_says_why_not(first_seed: int) -> None:
    for history in map(History, range(first_seed, first_seed + 50)):
        steps = history.create, history.grow, history.restart, history.replace, history.decommission, history.rebalance
        for step in history.random.choices(steps, k=16):
            step()
            history.check()
            if len(set(history.racks.values())) == 1:  # the checks skip a cluster in one rack
                break
