"""The client side of the group membership protocol (O2-O4)."""

from __future__ import annotations

from itertools import count
from typing import Any

import pytest

from flyq.client.group.membership.member import (
    Assigned,
    FindCoordinator,
    GroupMember,
    Lost,
    Rejected,
    Revoked,
    Send,
    State,
)
from flyq.model.errors import FencedMember, GroupFull, LeaseExpired, NotAuthorized, NotCoordinator, UnknownMember
from flyq.model.messages.group import GroupHeartbeatRequest, GroupHeartbeatResponse
from tests.support.groups.member import holds_session, may_deliver

A, B, C = (4, 0), (4, 1), (4, 2)


class Bench:
    """A member, and what it wants."""

    def __init__(self, **more: Any) -> None:
        ids = count(1)
        self.now = 100.0
        self.member = GroupMember(b"g", ["t"], self.now, lambda: b"m%d" % next(ids), **more)

    def tick(self, seconds: float = 0.0) -> list[Any]:
        self.now += seconds
        self.member.tick(self.now)
        return self.member.take()

    def sent(self, seconds: float = 0.0) -> GroupHeartbeatRequest:
        [request] = [out.request for out in self.tick(seconds) if isinstance(out, Send)]
        return request

    def respond(
        self, request: GroupHeartbeatRequest, epoch: int, *assigned: Any, le: int = 1, error: Any = None
    ) -> Any:
        response = GroupHeartbeatResponse(
            seq=request.seq, leader_epoch=le, epoch=epoch, assigned=list(assigned), session_ms=10_000,
            heartbeat_ms=3_000, error=error.code if error else 0,
        )  # fmt: skip
        self.member.on_response(request, response, self.now)
        return self.member.take()


def joined(*assigned: Any, **more: Any) -> Bench:
    bench = Bench(**more)
    bench.respond(bench.sent(), 5)
    bench.respond(bench.sent(), 6, *assigned)
    return bench


def test_join_adopt_and_hand_out() -> None:
    bench = Bench()
    request = bench.sent()
    assert (request.epoch, request.member, request.topics, request.owned) == (0, b"m1", ["t"], [])
    assert bench.respond(request, 5) == []
    assert bench.member.state is State.MEMBER
    again = bench.sent()  # at once: what it owns in this epoch is waited for
    assert again.epoch == 5
    assert bench.respond(again, 6, A, B) == [Assigned((A, B), 6)]
    assert may_deliver(bench.member, A, bench.now)
    assert not may_deliver(bench.member, C, bench.now)
    assert bench.sent().owned == [A, B]
    assert bench.tick(0.5) == []
    assert bench.member.next_commit_identity() == (b"m1", 6, 1)
    assert bench.member.next_commit_identity() == (b"m1", 6, 2)


def test_o4_within_an_epoch_the_assignment_only_shrinks() -> None:
    bench = joined(A, B)
    assert bench.respond(bench.sent(), 6, A, C) == [Revoked((B,))]
    assert not may_deliver(bench.member, B, bench.now)
    assert bench.member.owned == {A, B}
    assert bench.respond(bench.sent(3.1), 6, A, B) == []  # it is being released all the same
    bench.member.released([B], bench.now)
    request = bench.sent()
    assert (request.owned, request.epoch) == ([A], 6)
    assert bench.respond(request, 7, A, C) == [Assigned((C,), 7)]


def test_o4_old_responses_are_ignored() -> None:
    bench = joined(A)
    first, second = bench.sent(), bench.sent(3.1)
    assert bench.respond(second, 7, A, B, le=2) == [Assigned((B,), 7)]
    third = bench.sent()
    assert bench.respond(first, 9, C, le=2) == []  # an older heartbeat
    assert bench.respond(third, 9, C, le=1) == []  # an older coordinator
    fourth = bench.sent(3.1)
    assert bench.respond(fourth, 6, le=2) == []  # an older epoch
    assert bench.respond(fourth, 9, le=2) == []  # twice
    assert (bench.member.owned, bench.member.epoch) == ({A, B}, 7)


def test_o3_the_session_counts_from_the_heartbeat_send_time() -> None:
    bench = joined(A)
    request = bench.sent()
    bench.now += 4
    bench.respond(request, 6, A)
    assert holds_session(bench.member, bench.now + 5.9)
    assert not holds_session(bench.member, bench.now + 6)
    bench.now += 6
    assert not may_deliver(bench.member, A, bench.now)
    lost, leave, new = bench.tick()
    assert (leave.request.member, leave.request.epoch) == (b"m1", -1)
    assert isinstance(lost, Lost)
    assert lost.partitions == (A,)
    assert (new.request.member, new.request.epoch, new.request.owned) == (b"m2", 0, [])


def test_o3_a_response_after_the_session_expired_is_ignored() -> None:
    bench = joined()
    request = bench.sent()
    bench.now += 11
    [leave] = bench.respond(request, 7, A)
    assert (leave.request.member, leave.request.epoch) == (b"m1", -1)
    assert bench.member.member_id == b"m2"
    assert bench.member.owned == set()


def test_fenced_and_unknown_members_drop_their_partitions_and_rejoin() -> None:
    for error in (FencedMember, UnknownMember):
        bench = joined(A)
        out = bench.respond(bench.sent(), 0, error=error)
        assert isinstance(out[0], Lost)
        leaves = [o.request for o in out if isinstance(o, Send)]
        assert [(r.member, r.epoch) for r in leaves] == ([(b"m1", -1)] if error is FencedMember else [])
        assert bench.sent().member == b"m2"
        for leave in leaves:
            assert bench.respond(leave, -1) == []
        assert bench.member.state is State.JOINING


def test_retriable_refusals_are_retried() -> None:
    bench = joined(A)
    assert bench.respond(bench.sent(), 0, error=LeaseExpired) == [FindCoordinator()]
    assert bench.tick(0.2) == []
    assert bench.respond(bench.sent(0.2), 0, error=NotCoordinator) == [FindCoordinator()]
    bench.member.coordinator_found(4, bench.now)
    assert bench.sent().leader_epoch == 4
    bench.member.on_no_response(bench.sent(3.1), bench.now)
    assert bench.member.take() == [FindCoordinator()]


def test_a_member_refused_by_a_full_group_retries_slowly() -> None:
    bench = Bench()
    [refused] = bench.respond(bench.sent(), 0, error=GroupFull)
    assert isinstance(refused, Rejected)
    assert bench.tick(9) == []
    assert bench.sent(2).member == b"m1"


def test_a_member_without_read_permission_releases_its_partitions() -> None:
    bench = joined(A)
    lost, leave, refused = bench.respond(bench.sent(), 0, error=NotAuthorized)
    assert isinstance(lost, Lost) and isinstance(refused, Rejected)
    assert isinstance(refused.error, NotAuthorized)
    assert (leave.request.member, leave.request.epoch) == (b"m1", -1)
    bench.respond(leave.request, -1)
    assert bench.tick(0.9) == []
    assert bench.sent(2).member == b"m2"


def test_a_member_without_permission_to_leave_still_stops() -> None:
    bench = joined()
    bench.member.leave(bench.now)
    bench.respond(bench.sent(), 0, error=NotAuthorized)
    assert bench.member.state is State.LEFT


def test_heartbeats_without_a_response_are_repeated_and_their_memory_is_bounded() -> None:
    bench = joined(A)
    bench.sent()
    seqs = [bench.sent(1.01).seq for _ in range(8)]
    assert seqs == sorted(set(seqs))
    for _ in range(100):
        bench.tick(1.01)
    assert len(bench.member._sent) <= 16


def test_max_poll_releases_all_partitions_until_the_next_poll() -> None:
    bench = joined(A, rebalance_timeout_ms=8_000)
    bench.respond(bench.sent(), 6, A)
    bench.respond(bench.sent(3.1), 6, A)
    bench.respond(bench.sent(3.1), 6, A)
    lost, leave = bench.tick(2.0)
    assert isinstance(lost, Lost)
    assert "max_poll" in lost.reason
    assert leave.request.epoch == -1
    assert bench.member.state is State.IDLE
    assert bench.tick(100) == []
    assert bench.member.next_due == float("inf")
    bench.member.polled(bench.now)
    assert [(out.request.member, out.request.epoch) for out in bench.tick()] == [(b"m1", -1), (b"m2", 0)]


def test_leaving_the_group() -> None:
    bench = joined(A, instance=b"i")
    bench.member.released([A], bench.now)
    bench.member.leave(bench.now, static=True)
    request = bench.sent()
    assert (request.epoch, request.instance) == (-2, b"i")
    assert bench.sent(1.5).epoch == -2  # until the response arrives
    assert bench.respond(request, -2) == []
    assert bench.member.state is State.LEFT
    assert bench.tick(100) == []
    gone = joined(A)
    gone.member.leave(gone.now)
    assert isinstance(gone.respond(gone.sent(), 0, error=UnknownMember)[0], Lost)
    assert gone.member.state is State.LEFT


def test_subscriptions_travel_with_every_heartbeat() -> None:
    bench = joined(A)
    bench.respond(bench.sent(), 6, A)
    bench.member.subscribe(["u", "t", "u"], bench.now)
    assert bench.sent().topics == ["t", "u"]


def test_a_static_member_pauses_without_its_lease_and_keeps_its_partitions() -> None:
    bench = joined(A, instance=b"i")
    assert may_deliver(bench.member, A, bench.now + 5.9)
    late = bench.sent()
    bench.tick(7)
    assert not may_deliver(bench.member, A, bench.now)
    assert bench.respond(late, 7, A, B) == []
    assert not may_deliver(bench.member, A, bench.now)
    assert bench.respond(bench.sent(), 7, A, B) == [Assigned((B,), 7)]
    assert may_deliver(bench.member, A, bench.now)


@pytest.mark.parametrize("confirmation", [None, UnknownMember])
@pytest.mark.parametrize("cause", ["session", "static session", "poll interval", FencedMember, NotAuthorized])
def test_a_former_id_leaves_until_the_coordinator_confirms(cause: Any, confirmation: Any) -> None:
    instance = b"i" if cause == "static session" else None
    bench = joined(A, instance=instance, rebalance_timeout_ms=5_000)
    former = bench.member.member_id
    if isinstance(cause, str):
        bench.tick(6 if cause == "poll interval" else 11)
    else:
        bench.respond(bench.sent(), 0, error=cause)
    bench.member.polled(bench.now)
    for error in (LeaseExpired, NotAuthorized, confirmation):
        leave, join = (out.request for out in bench.tick(1))
        assert (leave.member, leave.epoch, leave.owned) == (former, -2 if instance else -1, [])
        assert join.member != former and join.epoch == 0
        assert bench.respond(leave, leave.epoch, error=error) == []
    assert bench.sent(1).epoch == 0
