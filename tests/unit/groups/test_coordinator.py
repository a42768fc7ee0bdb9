"""The coordinator on a real state machine, step by step (O4)."""

from __future__ import annotations

import pytest

from flyq.groups.coordinator import JOIN_BURST, JOINS_PER_SECOND, GroupCoordinator, JoinRateLimiter
from flyq.groups.members import FAILOVER_GRACE_SECONDS
from flyq.metadata.commands.commands import (
    AddPartitions,
    CreateTopic,
    FenceBroker,
)
from flyq.metadata.commands.group_commands import (
    Commit,
    CommitOffsets,
    CommittedOffset,
    DeleteGroup,
    RemoveMember,
    SetGroup,
    SetMember,
)
from flyq.metadata.image.delta import groups_delta
from flyq.model.errors import (
    BrokerBusy,
    FencedMember,
    GroupFull,
    InvalidConfig,
    InvalidName,
    InvalidRequest,
    LeaseExpired,
    NotCoordinator,
    NotReady,
    UnknownMember,
    UnreleasedInstance,
)
from flyq.model.messages.group import STATIC_LEASE_SECONDS, STATIC_PREFIX
from tests.support.groups.coordinator import Bench, G
from tests.support.tracing import traced


def test_one_member_gets_everything() -> None:
    bench = Bench()
    response = bench.joined(b"m1")
    assert (response.error, response.assigned, response.session_ms) == (0, [], 45_000)
    assert bench.has(b"m1") == {0, 1, 2, 3}
    response = bench.send_heartbeat(b"m1", response.epoch)
    assert response is not None
    assert (response.epoch, len(response.assigned), response.leader_epoch) == (bench.state(b"m1").epoch, 4, 1)


def test_o4_a_partition_changes_hands_only_after_its_release() -> None:
    bench = Bench()
    bench.joined(b"m1")
    bench.heartbeat_ok(b"m1", 0, 1, 2, 3)
    bench.joined(b"m2")
    bench.settle(5)
    assert bench.has(b"m1") == {0, 1, 2, 3}
    assert bench.has(b"m2") == set()
    last_response = bench.heartbeat_ok(b"m1", 0, 1, 2, 3)
    kept = [number for _, number in last_response.assigned]
    assert len(kept) == 2
    assert last_response.heartbeat_ms < 3_000  # it is waited for
    bench.settle(1)
    assert bench.has(b"m1") == {0, 1, 2, 3}
    bench.heartbeat_ok(b"m1", *kept)
    bench.settle()
    assert bench.has(b"m1") == set(kept)
    assert bench.has(b"m2") == {0, 1, 2, 3} - set(kept)


def test_o4_ownership_counts_only_in_the_current_epoch() -> None:
    bench = Bench()
    first = bench.joined(b"m1").epoch
    before = bench.state(b"m1").epoch
    assert before > first
    bench.send_heartbeat(b"m1", first, [])
    bench.settle(2)
    assert bench.state(b"m1").epoch == before
    bench.heartbeat_ok(b"m1", 0, 1, 2)  # now it has given 3 up, wanted or not
    bench.settle()
    assert bench.state(b"m1").epoch > before
    assert bench.has(b"m1") == {0, 1, 2, 3}  # taken, and given anew


def test_o4_silence_for_a_session_removes() -> None:
    bench = Bench()
    bench.joined(b"m1")
    bench.joined(b"m2")
    bench.now += 30
    bench.heartbeat_ok(b"m2")
    bench.settle(14)
    assert bench.has(b"m2") != {0, 1, 2, 3}
    bench.settle(2)
    assert bench.error(b"m1", 5) is UnknownMember
    assert bench.has(b"m2") == {0, 1, 2, 3}


def test_o4_a_slow_release_is_fenced_and_removed_a_session_later() -> None:
    bench = Bench()
    bench.joined(b"m1", rebalance_timeout_ms=10_000)
    bench.heartbeat_ok(b"m1", 0, 1, 2, 3)
    bench.joined(b"m2")
    bench.heartbeat_ok(b"m1", 0, 1, 2, 3)
    bench.settle(9)
    bench.heartbeat_ok(b"m1", 0, 1, 2, 3)  # the last successful response
    bench.heartbeat_ok(b"m2")
    bench.settle(2)
    assert bench.error(b"m1", bench.state(b"m1").epoch) is FencedMember
    bench.settle(42)
    bench.heartbeat_ok(b"m2")
    assert bench.has(b"m1") == {0, 1, 2, 3}
    bench.settle(2)
    assert bench.has(b"m2") == {0, 1, 2, 3}


def test_reassigned_partitions_are_counted() -> None:
    bench = Bench()
    assert bench.coordinator is not None
    counted = bench.coordinator.rebalances
    bench.joined(b"m1")
    bench.heartbeat_ok(b"m1", 0, 1, 2, 3)
    bench.settle()
    assert counted[G] == 1
    bench.joined(b"m2")
    assert counted[G] == 2
    bench.coordinator.fence(G, b"m1", bench.moment())
    bench.coordinator.fence(G, b"m2", bench.moment())
    bench.settle(50)
    assert bench.machine.image.groups.group(G).is_unused  # type: ignore[union-attr]
    bench.apply(DeleteGroup(1, G, bench.moment().wall_ms))
    assert G not in counted


def test_operators_fence() -> None:
    bench = Bench()
    bench.joined(b"m1")
    assert bench.coordinator is not None
    assert not bench.coordinator.fence(G, b"none", bench.moment())
    assert bench.coordinator.fence(G, b"m1", bench.moment())
    assert bench.error(b"m1", bench.state(b"m1").epoch) is FencedMember
    bench.settle(44)
    assert bench.state(b"m1")
    bench.settle(2)
    assert bench.machine.image.groups.group(G).is_unused  # type: ignore[union-attr]
    assert not bench.coordinator._groups


def test_leave_completes_when_applied_and_is_proposed_again_when_lost() -> None:
    bench = Bench()
    bench.joined(b"m1")
    bench.joined(b"m2")
    assert bench.send_heartbeat(b"m1", -1) is None
    token = bench.seq
    bench.proposed.clear()  # lost
    assert bench.error(b"m1", bench.state(b"m1").epoch) is FencedMember
    bench.settle(0.5)
    assert token not in bench.responses
    bench.settle(1)
    assert bench.responses[token].error == 0
    assert bench.has(b"m2") == {0, 1, 2, 3}
    assert bench.error(b"m1", -1) is UnknownMember


def test_static_members_regain_their_partitions() -> None:
    bench = Bench()
    bench.joined(b"m1", instance=b"i")
    bench.joined(b"m2")
    bench.heartbeat_ok(b"m1", 0, 1)
    bench.settle()
    had = bench.has(b"m1")
    bench.send_heartbeat(b"m3", instance=b"i")
    token = bench.seq
    bench.settle()
    assert bench.responses[token].error == UnreleasedInstance.code
    bench.send_heartbeat(b"m1", -2, instance=b"i")
    bench.settle()
    assert bench.state(b"m1").left_temporarily
    assert bench.error(b"m1", bench.state(b"m1").epoch) is FencedMember
    bench.settle(20)
    assert bench.has(b"m1") == had
    response = bench.joined(b"m4", instance=b"i")
    assert {number for _, number in response.assigned} == had
    bench.settle(0.2)
    assert bench.has(b"m4") == had


def test_a_static_member_that_does_not_come_back_is_removed() -> None:
    bench = Bench()
    bench.joined(b"m1", instance=b"i")
    bench.joined(b"m2")
    bench.send_heartbeat(b"m1", -2, instance=b"i")
    bench.settle()
    bench.settle(40)
    bench.heartbeat_ok(b"m2")
    bench.settle(10)
    assert bench.has(b"m2") == {0, 1, 2, 3}


def test_l9_nothing_is_promised_without_a_lease() -> None:
    bench = Bench()
    bench.joined(b"m1")
    bench.lease = False
    assert bench.error(b"m1", bench.state(b"m1").epoch) is LeaseExpired
    bench.lease = True
    bench.send_heartbeat(b"m2")
    token = bench.seq
    bench.lease = False
    bench.settle()
    assert bench.responses[token].error == LeaseExpired.code


def test_a_former_or_lagging_coordinator_refuses_heartbeats() -> None:
    bench = Bench()
    bench.joined(b"m1")
    assert bench.error(b"m1", bench.state(b"m1").epoch, leader_epoch=2) is NotReady
    assert bench.error(b"m1", bench.state(b"m1").epoch + 1) is NotReady
    bench.send_heartbeat(b"m2")
    token = bench.seq
    bench.apply(FenceBroker(1, 1))
    bench.take()
    assert bench.responses[token].error == NotCoordinator.code
    assert bench.error(b"m1", 5) is NotCoordinator
    assert bench.coordinator is not None
    assert not bench.coordinator._groups


def test_o4_a_new_coordinator_waits_longer_than_a_session() -> None:
    bench = Bench()
    bench.joined(b"m1")
    bench.coordinator = GroupCoordinator(2, bench.machine.image, bench.moment())
    bench.apply(FenceBroker(1, 1))
    began = bench.now
    bench.settle(45)
    assert bench.state(b"m1")
    bench.now = began + 45 + FAILOVER_GRACE_SECONDS - 0.01
    bench.rest()
    assert bench.state(b"m1")
    bench.settle(0.1)
    assert bench.machine.image.groups.group(G).is_unused  # type: ignore[union-attr]


def test_o4_a_new_coordinator_resumes_from_the_previous_state() -> None:
    bench = Bench()
    bench.joined(b"m1")
    bench.heartbeat_ok(b"m1", 0, 1, 2, 3)
    bench.joined(b"m2")
    bench.coordinator = GroupCoordinator(2, bench.machine.image, bench.moment())
    bench.apply(FenceBroker(1, 1))
    bench.settle()
    kept = [number for _, number in bench.heartbeat_ok(b"m1", 0, 1, 2, 3).assigned]
    assert len(kept) == 2
    bench.heartbeat_ok(b"m1", *kept)
    bench.settle()
    assert len(bench.has(b"m2")) == 2


def test_a_snapshot_replaces_the_known_state() -> None:
    bench = Bench()
    bench.joined(b"m1")
    coordinator, before = bench.coordinator, bench.machine.image
    bench.coordinator = None
    epoch = bench.state(b"m1").epoch
    bench.apply(RemoveMember(1, G, b"m1", 5))
    bench.apply(SetGroup(1, G, {}))
    assert coordinator is not None
    bench.coordinator = coordinator
    coordinator.metadata(bench.machine.image, groups_delta(before, bench.machine.image, None), None, bench.moment())
    assert bench.error(b"m1", epoch) is UnknownMember
    assert not coordinator._groups


def test_topics_that_grow_and_subscriptions_that_change() -> None:
    bench = Bench()
    bench.joined(b"m1")
    bench.apply(AddPartitions(bench.topic, 6, 4))
    bench.settle()
    assert bench.has(b"m1") == {0, 1, 2, 3, 4, 5}
    bench.apply(CreateTopic("u", 1, 1))
    bench.heartbeat_ok(b"m1", 0, 1, 2, 3, 4, 5)
    bench.send_heartbeat(b"m1", bench.state(b"m1").epoch, [(bench.topic, n) for n in range(6)], topics=["u", "t"])
    bench.settle()
    assert bench.state(b"m1").topics == ("t", "u")
    assert len(bench.state(b"m1").assigned) == 7


def test_lost_or_refused_proposals_are_repeated() -> None:
    bench = Bench()
    bench.send_heartbeat(b"m1")
    bench.proposed.clear()
    assert bench.send_heartbeat(b"m1") is None  # too early to propose again
    assert bench.proposed == []
    bench.now += 1.5
    bench.send_heartbeat(b"m1")
    assert [p.key[0] for p in bench.proposed] == ["join"]
    bench.rest()
    bench.now += 0.1
    assert bench.coordinator is not None
    bench.coordinator.tick(bench.moment())
    bench.take()
    [lost] = bench.proposed
    assert isinstance(lost.command, SetMember)
    bench.proposed.clear()
    bench.settle(0.5)
    assert bench.has(b"m1") == set()
    bench.settle(0.6)
    assert bench.has(b"m1") == {0, 1, 2, 3}


def test_bad_input_is_refused() -> None:
    bench = Bench()
    assert bench.error(b"m1", assignor="no-such") is InvalidConfig
    assert bench.error(b"m1", topics=["a b"]) is InvalidName
    assert bench.error(b"m1", topics=[]) is InvalidRequest
    assert bench.error(b"m1", 7) is UnknownMember
    bench.joined(b"m1")
    bench.apply(SetGroup(1, G, {"max.members": "1"}))
    assert bench.error(b"m2") is GroupFull
    for odd in (b"\x00", b"\xff" * 255):
        assert bench.joined(b"m1", group=odd).error == 0
    with pytest.raises(InvalidRequest):
        bench.send_heartbeat(b"m1", group=b"x" * 256)


def test_an_idle_coordinator_holds_nothing_of_idle_groups() -> None:
    bench = Bench()
    bench.joined(b"m1")
    bench.send_heartbeat(b"m1", -1)
    bench.settle()
    assert bench.coordinator is not None
    assert not bench.coordinator._groups
    bench.settle(100)
    assert bench.coordinator._deadlines == []


def lines_per_tick(bench: Bench) -> int:
    """Count the lines of Python that one tick executes after all rebalances have finished."""
    assert bench.coordinator is not None
    bench.settle()
    bench.settle()
    with traced() as modules:
        bench.coordinator.tick(bench.moment())
    return sum(module.startswith("flyq.") for module in modules)


@pytest.mark.parametrize("with_member", [False, True])
def test_idle_groups_add_no_work_to_a_tick(with_member: bool) -> None:
    bench = Bench()
    bench.joined(b"m")
    before = lines_per_tick(bench)
    for number in range(200):
        group = b"idle-%d" % number
        if with_member:
            bench.send_heartbeat(b"m", group=group)
        else:
            offsets = [CommittedOffset(bench.topic, 0, 1, previous=0)]
            bench.apply(CommitOffsets([Commit(group, b"m", 0, 1, bench.moment().wall_ms, offsets)]))
    assert lines_per_tick(bench) == before > 0
    assert bench.machine.image.groups is not None
    assert len(bench.machine.image.groups.partitions[0].groups) == 201


def test_request_storms_affect_only_their_own_group() -> None:
    limiter = JoinRateLimiter()
    assert sum(limiter.may_join(b"stormy", 10 + n / 1000) for n in range(5000)) == pytest.approx(
        JOIN_BURST + 5 * JOINS_PER_SECOND, abs=1
    )
    assert limiter.may_join(b"calm", 15.0)
    assert not limiter.may_join(b"stormy", 15.0)
    assert limiter.may_join(b"stormy", 15.1)
    for n in range(3000):
        limiter.may_join(b"%d" % n, 16.0)
    assert len(limiter._buckets) == 1000


def test_a_member_that_comes_and_vanishes_a_thousand_times() -> None:
    bench = Bench()
    errors = [bench.send_heartbeat(b"x%d" % n) for n in range(1500)]
    assert {e.error for e in errors if e is not None} == {BrokerBusy.code}
    assert sum(e is None for e in errors) == 1000
    assert bench.joined(b"m", group=b"other").error == 0


def test_a_silent_static_member_is_replaced_after_its_lease() -> None:
    bench = Bench()
    old = STATIC_PREFIX + b"1"
    bench.joined(old, instance=b"i")
    bench.joined(b"other")
    bench.apply(SetGroup(1, G, {"max.members": "2"}))
    bench.heartbeat_ok(old, 0, 1)
    bench.settle()
    bench.heartbeat_ok(old, 0, 1)
    had, epoch = bench.has(old), bench.state(old).epoch
    bench.settle(STATIC_LEASE_SECONDS - 1)
    assert bench.joined(b"new", instance=b"i").error == UnreleasedInstance.code
    bench.settle(1)
    assert {number for _, number in bench.joined(b"new", instance=b"i").assigned} == had != set()
    assert bench.error(old, epoch) is UnknownMember


def test_a_static_member_without_a_lease_keeps_its_whole_session() -> None:
    """Released clients deliver records until their session expires."""
    bench = Bench()
    bench.joined(b"old", instance=b"i")
    bench.settle(40)
    assert bench.joined(b"new", instance=b"i").error == UnreleasedInstance.code
