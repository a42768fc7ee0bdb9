"""Single conditions of the ISR, the high watermark, acknowledgements and the log start (L5 to L11, L18, F6, F8)."""

import pytest
from msgspec.structs import replace

from flyq.metadata.commands.commands import CreateTopic, DemoteBroker
from flyq.metadata.image.image import Reassignment
from flyq.model.errors import NotReady
from flyq.records.header import stamp
from flyq.records.markers import marker_batch
from flyq.replica.core.ack_timer import SAMPLE_SECONDS
from flyq.replica.core.isr import new_high_watermark, without_demoted, without_unreachable
from flyq.replica.core.messages import NONE
from flyq.replica.core.progress import WATERMARK_SECONDS
from flyq.replica.core.steps import SetAside
from tests.support.metadata.cluster import MetadataCluster
from tests.support.replica.replicas import TP, Bench, batch
from tests.support.storage.remote_objects import stored_batch


@pytest.mark.parametrize(("min_insync", "expected"), [(2, 7), (3, NONE)])
def test_the_high_watermark_advances_only_with_enough_in_sync_replicas(min_insync, expected):
    assert new_high_watermark(9, 1, (1, 2), (1, 2), min_insync, lambda broker: 7) == expected


@pytest.mark.parametrize(("min_insync", "expected"), [(2, {1, 2}), (3, {1, 2, 3})])
def test_an_unreachable_member_leaves_only_if_enough_remain(min_insync, expected):
    assert without_unreachable({1, 2, 3, 4}, (1, 2, 3), {3, 4}, min_insync) == expected


@pytest.mark.parametrize(
    ("leader", "target", "expected"),
    [(1, None, {1, 2}), (3, None, {1, 2, 3}), (1, (1, 2, 4), {1, 2}), (1, (1, 3), {1, 2, 3})],
    ids=["follower", "leader", "unfinished move", "move that it completes"],
)
def test_a_demoted_broker_stays_in_the_isr_only_to_lead_or_to_complete_a_move(leader, target, expected):
    cluster = MetadataCluster(4)
    cluster.do(CreateTopic("orders", 1, 3, replicas=[[1, 2, 3]]))
    cluster.do(DemoteBroker(3, True))
    state = replace(cluster.state(), leader=leader)
    if target:
        state = replace(state, replicas=tuple(sorted({1, 2, 3, *target})), reassignment=Reassignment((1, 2, 3), target))
    assert without_demoted((1, 2, 3), state, cluster.image, 2, ()) == expected


def leader(policy="group", records=1):
    """Both followers have the records."""
    bench = Bench(1, policy)
    for number in range(records):
        bench.produce(str(number))
    bench.run()
    acknowledge(bench, records)
    bench.outcomes()
    return bench


def acknowledge(bench, matched, flushed=None, **fields):
    for follower in (2, 3):
        bench.ack(follower, matched, flushed, **fields)


def test_a_leader_that_flushes_last_pushes_the_high_watermark_and_ends_its_own_sample():
    bench = leader()
    bench.advance(SAMPLE_SECONDS)
    bench.produce("a")
    acknowledge(bench, 2)
    bench.advance(2 * WATERMARK_SECONDS)
    bench.pushes(2)
    assert TP in bench.shared.ack_timer.pending
    bench.run()
    bench.settle()
    assert [push.high_watermark for push in bench.pushes(2)] == [2]
    assert TP not in bench.shared.ack_timer.pending


def test_a_retry_waits_for_the_flush_that_a_new_policy_requires():
    bench = leader("os")
    bench.produce("first", producer=(7, 0, 0))
    acknowledge(bench, 2, 1)
    assert bench.outcomes() == {"first": (1, 2)}
    bench.replica.configure(replace(bench.log.config, flush_policy="group"), bench.now)
    bench.run()
    bench.produce("retry", producer=(7, 0, 0))
    bench.run()
    assert bench.outcomes() == {}
    acknowledge(bench, 2, 2)
    assert bench.outcomes() == {"retry": (1, 2)}


def test_a_reevaluation_tells_whether_the_high_watermark_advanced():
    bench = leader()
    bench.produce("a")
    bench.run()
    role = bench.replica.leader
    assert not role.reevaluate(bench.now)
    for progress in role.pusher.followers.values():
        progress.flushed = 2
    assert role.reevaluate(bench.now)


def test_a_leader_deletes_nothing_before_it_serves():
    bench = leader()
    bench.replica.leader.serving = False
    with pytest.raises(NotReady):
        bench.replica.leader.move_start(1, bench.now)


def test_deletions_that_arrive_during_a_disk_step_move_the_start_to_the_highest():
    bench = leader(records=3)
    for offset in (1, 3, 2):
        bench.replica.leader.move_start(offset, bench.now)
    bench.run()
    acknowledge(bench, 3, log_start=3)
    assert (bench.log.log_start_offset, bench.outcomes()) == (3, {})


def test_a_repeated_deletion_completes_at_once():
    bench = leader(records=3)
    bench.replica.leader.move_start(2, bench.now)
    bench.run()
    acknowledge(bench, 3, log_start=2)
    bench.replica.leader.move_start(2, bench.now, "again")
    assert bench.outcomes() == {"again": (2, 2)}


def wakes_fetches(bench, *batches, **fields):
    bench.out.advanced.clear()
    bench.push(*batches, **fields)
    bench.run()
    return TP in bench.out.advanced


def test_a_follower_wakes_fetches_only_if_they_may_read_more():
    bench = Bench(2)
    assert not wakes_fetches(bench, batch(0, 1))
    assert wakes_fetches(bench, prev=(0, 1), high_watermark=1)
    bench.push(stored_batch(1, epoch=1, producer=7), prev=(0, 1), high_watermark=1)
    bench.run()
    assert not wakes_fetches(bench, prev=(1, 1), high_watermark=1)
    marker = marker_batch(7, 0, commit=True, index=9, now_ms=1)
    stamp(marker, 0, 2, 1)
    assert wakes_fetches(bench, bytes(marker), prev=(1, 1), high_watermark=1)


def test_after_a_recovery_a_follower_drops_records_that_the_leader_has_deleted():
    bench = Bench(2)
    bench.push(batch(0, 1))
    bench.run()
    bench.apply_state(leader_epoch=3, recovery_epoch=3)
    bench.push(prev=(4, 3), epoch=3, log_start=5, high_watermark=5)
    steps = bench.run()
    assert bench.log.log_start_offset == 5 and not any(isinstance(step, SetAside) for step in steps)
