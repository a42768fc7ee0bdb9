"""Suspensions (B15) and planned stops (B16), which brokers learn from each other's reports."""

from __future__ import annotations

from flyq.metadata.commands.commands import DemoteBroker
from flyq.model.slow_broker import CANCELLED, INEFFECTIVE
from flyq.replica.demotion.planned_stops import PlannedStops, awaited_brokers, partitions_needing
from flyq.replica.demotion.suspensions import Suspensions
from tests.support.metadata.cluster import MetadataCluster


def test_late_reports_do_not_keep_extending_a_suspension():
    first, second = Suspensions(), Suspensions()
    first.suspend(MetadataCluster().image, 3, 100, CANCELLED, 0)
    for now in range(0, 100, 2):
        second.merge(first.report(now), now + 1)
        first.merge(second.report(now), now + 1)
    assert first.cancelled(99) == second.cancelled(100) == {3}
    assert not first.active(100) and not second.active(101)


def test_the_latest_suspension_counts_even_if_it_is_shorter_or_from_a_restarted_broker():
    cluster, first, second = MetadataCluster(), Suspensions(), Suspensions()
    for seconds in (100, 0):
        first.suspend(cluster.image, 3, seconds, INEFFECTIVE, 0)
        second.merge(first.report(0), 0)
        assert bool(second.active(1)) == bool(seconds) and not second.cancelled(1)
    cluster.register(1)
    cluster.create()
    restarted = Suspensions()
    restarted.suspend(cluster.image, 3, 50, CANCELLED, 0)
    second.merge(restarted.report(0), 0)
    second.merge(first.report(0), 0)
    assert second.active(10)[3].seconds == 40


def test_an_announced_stop_ends_with_the_next_start():
    cluster, stops = MetadataCluster(), PlannedStops()
    stops.record(1, cluster.image.brokers[1].incarnation)
    stops.record(1, None)
    stops.record(2, None)
    assert stops.brokers(cluster.image) == {1}
    cluster.register(1)
    assert not stops.brokers(cluster.image)


def test_a_stop_waits_only_for_a_demoted_or_returned_broker_that_can_rejoin():
    cluster = MetadataCluster()
    cluster.create()
    first, second, third = cluster.state().replicas

    def awaited(broker=first, stopping=(), cancelled=()):
        return awaited_brokers(cluster.image, broker, {broker, *stopping}, {*cancelled})

    cluster.set_isr([first, second])
    assert not awaited() and awaited(cancelled=[third]) == {third}
    cluster.do(DemoteBroker(third, True))
    assert awaited() == awaited(second) == {third}
    assert not awaited(third) and not awaited(stopping=[third])
    cluster.set_disk_state(third, full=True)
    assert not awaited()
    cluster.set_disk_state(third)
    cluster.fence(third)
    assert not awaited()


def test_a_broker_is_needed_only_in_an_incomplete_isr_that_cannot_spare_it():
    cluster = MetadataCluster()
    cluster.create("complete", min_insync_replicas="3")
    for name, min_insync in (("tight", "2"), ("spare", "1")):
        cluster.create(name, min_insync_replicas=min_insync)
        cluster.set_isr([*cluster.state(name).isr[:2]], name)
    tight = cluster.state("tight")
    for broker in tight.replicas:
        assert partitions_needing(cluster.image, broker) == ([tight] if broker in tight.isr else [])
