"""Which delay reports name a broker (B13), and what the controller proposes (B14). The suspect is broker 3."""

from __future__ import annotations

from random import Random

import pytest
from msgspec.structs import replace

from flyq.metadata.commands import commands as c
from flyq.model.feature_levels import HIGHEST_LEVEL
from flyq.model.limits import MIB
from flyq.model.slow_broker import CANCELLED, INEFFECTIVE, SUSPENSION_SECONDS
from flyq.replica.demotion.delay_comparison import DelayComparison
from flyq.replica.demotion.delay_report import REPORT_SECONDS, DelayReport, Waits, timer_seconds
from flyq.replica.demotion.demoter import Demoter
from flyq.replica.demotion.detector import SlowBroker, SlowBrokerDetector
from flyq.replica.demotion.suspensions import Suspensions
from flyq.replica.liveness.sessions import RETRY_SECONDS
from tests.support.metadata.cluster import MetadataCluster

IDS = (1, 2, 3)
INBOUND, OUTBOUND, OWN = [(1, 3), (2, 3)], [(3, 1), (3, 2)], [(3, 3)]
ALL = INBOUND + OUTBOUND + OWN


def reports(late=(), leaders=IDS, usual=0.01, others=None, **suspect):
    """`late` has pairs of leader and replica."""
    found = {}
    for broker in IDS:
        delays = {replica: 1.0 if (broker, replica) in late else usual for replica in IDS if broker in leaders}
        ordinary = DelayReport(delays, flush=0.005, loop_lag=0.002, cpu=0.05)
        found[broker] = replace(ordinary, **(suspect if broker == 3 else others or {}))
    return found


SLOW_DISK = reports(INBOUND + OWN, flush=0.5)


class Controller:
    def __init__(self, count=3):
        self.cluster, self.now = MetadataCluster(count), 0.0
        self.cluster.do(c.CreateTopic("orders", 1, 3, replicas=[[1, 2, 3]]))
        self.detector, self.suspensions = SlowBrokerDetector(), Suspensions()
        self.demoter = Demoter(1, self.suspensions)

    def run(self, seconds, received):
        for _ in range(int(seconds / REPORT_SECONDS)):
            self.now += REPORT_SECONDS
            self.detector.observe(self.cluster.image, self.now)
            for broker, report in received.items():
                self.detector.record(broker, report, self.now)
            self.detector.check(self.now)
            if self.detector.delay_moved_to(self.now) is not None:
                self.demoter.back_off(self.cluster.image, self.now)
            if command := self.demoter.command(self.cluster.image, self.detector.slow, self.now):
                self.cluster.do(command)
            self.detector.observe(self.cluster.image, self.now)
        return {broker: self.cluster.image.brokers[broker].slow for broker in self.cluster.image.demoted}


SLOW = {
    "disk": SLOW_DISK,
    "disk of the only leader": reports(OWN, leaders=[3], flush=0.5),
    "disk with one other leader": reports(INBOUND, leaders=[1], flush=0.5),
    "disk in a busy cluster": reports(INBOUND, others={"produced": 50 * MIB}, flush=0.5, produced=50 * MIB, cpu=0.6),
    "disk among mediocre ones": reports(INBOUND, usual=0.25, flush=0.5),
    "cpu, outside every ISR": reports(others={"delays": {1: 0.01, 2: 0.01}}, delays={}, loop_lag=1, latest_lag=1),
    "cpu": reports(ALL, flush=0.4, loop_lag=0.3),
    "cpu of the only leader": reports(ALL, leaders=[3], loop_lag=0.3),
    "cpu in a busy cluster": reports(ALL, others={"cpu": 0.6}, loop_lag=0.3, cpu=0.25),
    "network among mediocre ones": reports(INBOUND, usual=0.25),
    "network": reports(INBOUND + OUTBOUND),
    "network of a broker that uses half a core": reports(INBOUND + OUTBOUND, others={"cpu": 0.3}, cpu=0.5),
    "network, outbound": reports(OUTBOUND),
    "network, narrower than the others": reports(OUTBOUND, others={"fetched": 30 * MIB}, fetched=10 * MIB),
    "network, with one follower left": reports(others={"delays": {1: 0.01, 2: 0.01}}, delays={1: 9.0, 3: 0.01}),
}
HEALTHY = {
    "idle": reports(leaders=[], flush=0.5, loop_lag=0.3, latest_lag=0.3),
    "all slow": reports(ALL, usual=0.4),
    "saturated disks": reports(ALL, usual=0.16, others={"produced": 90 * MIB}, flush=0.5, produced=90 * MIB),
    "two slow": reports([*INBOUND, (1, 2), (3, 2)], flush=0.5),
    "one link": reports([(1, 3), (3, 1)]),
    "the only leader's network": reports(OUTBOUND, leaders=[3]),
    "saturated cpu": reports(ALL, others={"cpu": 0.9}, loop_lag=0.2, cpu=0.7),
    "shared cores": reports(ALL, others={"cpu": 0.3}, loop_lag=0.2, cpu=0.3),
    "a backlog at a busy core": reports(INBOUND, others={"produced": 20 * MIB}, produced=10 * MIB, cpu=0.9),
    "more writes": reports(INBOUND, others={"produced": 20 * MIB}, flush=0.5, produced=90 * MIB),
    "more readers": reports(ALL, fetched=100 * MIB),
    "saturated links": reports(ALL, others={"produced": 11 * MIB}, produced=10 * MIB),
}


@pytest.mark.parametrize("name", SLOW)
def test_a_slow_broker_is_marked_with_its_cause(name):
    controller = Controller()
    assert controller.run(18, SLOW[name]) == {}
    assert controller.run(2, SLOW[name]) == {3: name.split()[0].strip(",")}


@pytest.mark.parametrize("name", HEALTHY)
def test_no_broker_is_marked(name):
    assert Controller().run(60, HEALTHY[name]) == {}


def test_a_leader_that_blocks_all_producers_is_compared_with_earlier_delays():
    controller = Controller()
    controller.run(2, reports())
    assert controller.run(20, reports(OUTBOUND, leaders=[3])) == {3: "network"}


def test_one_long_pause_marks_no_broker():
    controller, paused = Controller(), reports(INBOUND)
    del paused[3]
    controller.run(2, reports())
    controller.run(12, paused)
    assert controller.run(12, reports(OUTBOUND + OWN, loop_lag=12)) == {}


def test_a_slow_leaders_only_follower_is_not_blamed():
    fast = {1: DelayReport(), 2: DelayReport({4: 0.01}), 4: DelayReport({2: 0.01})}
    assert Controller(4).run(60, {**fast, 3: DelayReport({1: 1.0, 3: 1.0}, loop_lag=0.3)}) == {3: "cpu"}


def test_a_restarted_broker_is_judged_once_it_has_caught_up():
    controller = Controller()
    controller.run(18, SLOW_DISK)
    controller.cluster.register(3)
    assert controller.run(60, SLOW_DISK) == {}
    controller.cluster.set_isr([1, 2, 3])
    assert controller.run(20, SLOW_DISK)


def test_the_target_of_a_move_is_not_judged():
    controller = Controller()
    controller.cluster.do(c.CreateTopic("moved", 1, 1, replicas=[[1]]))
    controller.cluster.do(c.ReassignPartitions([c.PartitionTarget(*controller.cluster.state("moved").id, [3])]))
    assert controller.run(60, SLOW_DISK) == {}


def test_the_time_for_recovery_doubles_up_to_a_limit():
    controller = Controller()
    for seconds in (60, 120, 240, 480, 900, 900):
        assert controller.run(20, SLOW_DISK)
        assert controller.run(seconds - 12, reports())
        assert not controller.run(2, reports())


def test_a_restarted_controller_adopts_the_mark_and_an_operator_can_cancel_it():
    controller = Controller()
    controller.run(20, SLOW_DISK)
    controller.detector = SlowBrokerDetector()
    assert controller.run(2, {}) == controller.run(100, SLOW_DISK) == {3: "disk"}
    controller.cluster.do(c.DemoteBroker(3, False))
    assert not controller.run(18, SLOW_DISK)


def test_turning_the_setting_off_clears_the_mark():
    controller = Controller()
    controller.run(20, SLOW_DISK)
    controller.cluster.do(Demoter(1, Suspensions()).command(controller.cluster.image, {}, 0))
    assert not controller.cluster.image.demoted


def test_a_decommissioned_broker_leaves_no_mark_behind():
    controller = Controller(4)
    controller.cluster.do(c.MarkSlow(4, controller.cluster.image.brokers[4].incarnation, "cpu"))
    assert controller.run(2, {**reports(), 4: DelayReport()}) == {4: "cpu"}
    controller.cluster.do(c.DrainBroker(4, draining=True))
    controller.cluster.do(c.RemoveBroker(4))
    assert controller.run(20, SLOW_DISK) == {3: "disk"}


def slow_disks(*slow, count=3, leaders=None, seconds=None, **fields):
    """The reports of `count` brokers that all replicate to each other. `seconds` gives some brokers other delays."""
    ids = range(1, count + 1)
    delays = {broker: 1.0 if broker in slow else 0.01 for broker in ids} | (seconds or {})
    return {
        broker: DelayReport(
            delays if broker in (leaders or ids) else {}, flush=delays[broker] / 2, **(fields if broker in slow else {})
        )
        for broker in ids
    }


@pytest.mark.parametrize("load", [{}, {"produced": 90 * MIB}])
@pytest.mark.parametrize("count", [3, 5])
def test_a_mark_that_moves_the_delay_ends_and_no_broker_is_marked_for_an_hour(count, load):
    controller = Controller(count)
    assert controller.run(20, slow_disks(3, count=count)) == {3: "disk"}
    moved = slow_disks(2, count=count, leaders={*range(1, count + 1)} - {3}, **load)
    assert controller.run(18, moved) == {3: "disk"}
    assert controller.run(2, moved) == {}
    assert [it.reason for it in controller.suspensions.active(controller.now).values()] == [INEFFECTIVE] * count
    assert controller.run(20, slow_disks(1, count=count)) == {} and 1 in controller.detector.slow
    controller.run(60, slow_disks(1, count=count))
    controller.now += SUSPENSION_SECONDS - 84
    assert controller.run(2, slow_disks(1, count=count)) == {}
    assert controller.run(2, slow_disks(1, count=count)) == {1: "disk"}


@pytest.mark.parametrize("slow", [(3,), (2, 3), ()])
def test_a_mark_stays_unless_another_broker_is_late_in_its_place(slow):
    controller = Controller()
    controller.run(20, SLOW_DISK)
    assert controller.run(40, slow_disks(*slow, leaders=(1, 2))) == {3: "disk"}
    assert not controller.suspensions.active(controller.now)


def test_backing_off_keeps_a_longer_suspension():
    controller = Controller()
    controller.suspensions.suspend(controller.cluster.image, 1, 2 * SUSPENSION_SECONDS, CANCELLED, 0)
    controller.suspensions.suspend(controller.cluster.image, 2, 100, CANCELLED, 0)
    controller.run(20, SLOW_DISK)
    assert controller.demoter.back_off(controller.cluster.image, 20)
    assert not controller.demoter.back_off(controller.cluster.image, 21)
    assert controller.suspensions.active(1000).keys() == {1, 2, 3}
    assert controller.suspensions.active(20 + SUSPENSION_SECONDS).keys() == {1}


def test_a_named_broker_keeps_its_cause():
    controller = Controller()
    controller.suspensions.suspend(controller.cluster.image, 3, 1000, CANCELLED, 0)
    controller.run(20, SLOW_DISK)
    controller.run(40, SLOW["cpu"])
    assert controller.detector.slow == {3: SlowBroker("disk")}


def test_a_suspended_broker_is_named_but_only_others_are_marked():
    controller = Controller()
    controller.suspensions.suspend(controller.cluster.image, 3, 1000, CANCELLED, 0)
    assert controller.run(60, SLOW_DISK) == {} and controller.detector.slow == {3: SlowBroker("disk")}
    assert controller.run(50, slow_disks(2)) == {2: "disk"}


def placed(place, places):
    """A controller of six brokers, whose `rack` or `host` is the broker's letter in `places`."""
    controller = Controller()
    for broker in (4, 5, 6):
        controller.cluster.do(c.AddBroker(broker))
    for broker, letter in enumerate(places, 1):
        endpoints = {"peer": c.BrokerEndpoint(letter if place == "host" else "localhost", broker)}
        rack = letter if place == "rack" else None
        controller.cluster.do(c.RegisterBroker(broker, 9, bytes(8), endpoints, rack, level=HIGHEST_LEVEL))
    controller.cluster.do(c.DeleteTopic(controller.cluster.state().topic_id))
    return controller


@pytest.mark.parametrize("place", ["rack", "host"])
def test_both_brokers_of_a_slow_host_are_named_and_neither_is_marked(place):
    controller = placed(place, "abcabc")
    controller.run(6, slow_disks(3, count=6))
    assert controller.run(16, slow_disks(3, 6, count=6)) == {} and controller.detector.slow.keys() == {3}
    assert controller.run(100, slow_disks(3, 6, count=6)) == {}
    assert controller.detector.slow == dict.fromkeys((3, 6), SlowBroker("disk", is_alone=False))
    assert controller.run(50, slow_disks(count=6)) == {} and not controller.detector.slow


def test_a_slow_broker_with_a_healthy_neighbour_is_marked():
    controller = placed("host", "abcabc")
    controller.run(30, slow_disks(3, 6, count=6))
    assert controller.run(50, slow_disks(3, count=6)) == {3: "disk"}


@pytest.mark.parametrize(
    ("places", "received"),
    [
        ("abcabc", slow_disks(2, 3, count=6)),
        ("abcabc", slow_disks(3, 6, count=6, produced=90 * MIB)),
        ("aaaaaa", slow_disks(3, 6, count=6)),
        ("aaabbb", {a: DelayReport({b: float((a > 3) != (b > 3)) for b in range(1, 7)}) for a in range(1, 7)}),
    ],
    ids=["different hosts", "a busy host", "one host", "the link between two hosts"],
)
def test_no_host_is_named(places, received):
    controller = placed("host", places)
    assert controller.run(40, received) == {} and not controller.detector.slow


@pytest.mark.parametrize("period", [0.1, 0.125, 0.25, 0.3, 0.4, 0.5, 1.0])
def test_a_cpu_quota_of_any_period_is_not_taken_for_a_slow_disk(period):
    rng, lags, now = Random(1), Waits(), 0.0
    while now < 10:
        due = now + timer_seconds(rng)
        is_running = due % period < 0.05 * period
        now = due if is_running else (due // period + 1) * period
        lags.add(now - due)

    starved = reports(ALL, flush=2 * period, loop_lag=lags.end_period())

    assert DelayComparison(3, starved, None).cause() == "cpu"


def test_a_broker_that_has_gone_silent_is_no_reference():
    controller = Controller()
    controller.run(2, SLOW_DISK)
    assert controller.run(60, {1: SLOW_DISK[1], 3: SLOW_DISK[3]}) == {}


def test_a_broker_that_is_not_registered_is_no_reference():
    controller = Controller()
    controller.cluster = MetadataCluster(0)
    for broker in (1, 3):
        controller.cluster.register(broker)
    controller.run(60, SLOW_DISK)
    assert not controller.detector.slow


@pytest.mark.parametrize(("idle_seconds", "marked"), [(20, {3: "disk"}), (70, {})])
def test_late_checks_count_across_a_short_time_without_writes(idle_seconds, marked):
    controller = Controller()
    controller.run(18, SLOW_DISK)
    controller.run(idle_seconds, reports(leaders=[]))
    assert controller.run(2, SLOW_DISK) == marked


def test_the_controller_moves_its_own_mark_but_leaves_an_operators_demotion():
    controller = Controller()
    controller.run(20, SLOW_DISK)
    assert controller.demoter.command(controller.cluster.image, {2: SlowBroker("cpu")}, 100) == c.MarkSlow(3, 1, "")
    controller = Controller()
    controller.cluster.do(c.DemoteBroker(3, True))
    assert controller.demoter.command(controller.cluster.image, {}, 100) is None


def test_a_demoted_controller_hands_over_to_a_healthy_voter_at_intervals():
    controller = Controller()
    cluster, demoter = controller.cluster, controller.demoter
    assert demoter.successor(cluster.image, [2, 3], 0) is None
    cluster.do(c.DemoteBroker(1, True))
    cluster.fence(2)
    assert demoter.successor(cluster.image, [2], 0) is None
    assert [demoter.successor(cluster.image, [2, 3], now) for now in (0, 4, 5)] == [3, None, 3]


def test_a_demoted_broker_that_was_just_elected_keeps_the_role_for_the_failover():
    controller = Controller()
    cluster, demoter = controller.cluster, controller.demoter
    cluster.do(c.DemoteBroker(1, True))
    demoter.record_following(10)
    assert [demoter.successor(cluster.image, [2, 3], now) for now in (10, 14, 15)] == [None, None, 2]


def test_a_command_is_repeated_only_after_a_pause():
    controller, slow = Controller(), {3: SlowBroker("disk", True)}
    image, demoter = controller.cluster.image, controller.demoter
    assert demoter.command(image, {}, 0) is None  # this starts no pause
    assert isinstance(demoter.command(image, slow, 0), c.MarkSlow)
    assert demoter.command(image, slow, RETRY_SECONDS / 2) is None
    assert isinstance(demoter.command(image, slow, RETRY_SECONDS), c.MarkSlow)
