"""Group membership shared by two threads: numbered assignments and the poll interval."""

from __future__ import annotations

from itertools import count
from typing import Any

from flyq.client.group.membership.member import FindCoordinator, GroupMember, Send
from flyq.client.group.membership.membership import (
    Accepted,
    Event,
    HeartbeatFailed,
    Joined,
    Left,
    Membership,
    PartitionsAssigned,
    PartitionsLost,
    PartitionsRevoked,
    Progress,
)
from flyq.model.errors import BrokerBusy, GroupFull, NotAuthorized, NotAvailable, RequestTimedOut, UnknownMember
from flyq.model.messages.group import ASSIGNED, OTHER_PROTOCOL, GroupHeartbeatRequest, GroupHeartbeatResponse

A, B = (4, 0), (4, 1)


class Bench:
    """Both ends, and the clock between them."""

    def __init__(self, **more: Any) -> None:
        ids = count(1)
        self.now = 100.0
        self.events: list[Event] = []
        self.kicks = 0
        member = GroupMember(b"g", ["t"], self.now, lambda: b"m%d" % next(ids), **more)
        self.membership = Membership(member, lambda: self.now, self.events.extend)
        self.membership.wake_driver = self._kick

    def _kick(self) -> None:
        self.kicks += 1

    def take_events(self) -> list[Event]:
        take_events, self.events[:] = list(self.events), []
        return take_events

    def step(self, seconds: float = 0.0) -> list[Send | FindCoordinator]:
        self.now += seconds
        return self.membership.step()[0]

    def sent(self, seconds: float = 0.0) -> GroupHeartbeatRequest:
        [request] = [out.request for out in self.step(seconds) if isinstance(out, Send)]
        return request

    def respond(self, request: GroupHeartbeatRequest, epoch: int, *assigned: Any, error: Any = None) -> list[Event]:
        response = GroupHeartbeatResponse(
            seq=request.seq, leader_epoch=1, epoch=epoch, assigned=list(assigned), session_ms=10_000,
            heartbeat_ms=3_000, error=error.code if error else 0, details=error.details if error else None,
            progress=ASSIGNED,
        )  # fmt: skip
        self.membership.on_response(request, response)
        return self.take_events()

    def join(self, *assigned: Any) -> dict[Any, int]:
        self.respond(self.sent(), 5)
        [given] = self.respond(self.sent(), 6, *assigned)
        assert isinstance(given, PartitionsAssigned)
        return dict(given.partitions)


def test_partitions_are_assigned_revoked_and_released() -> None:
    bench = Bench()
    assert bench.respond(bench.sent(), 5) == [Joined(b"m1"), Progress(frozenset({"t"}), ASSIGNED)]
    assert bench.respond(bench.sent(), 6, A, B) == [PartitionsAssigned({A: 1, B: 2})]
    m = bench.membership
    assert m.may_deliver(A, 1)
    assert not m.may_deliver(A, 2)
    assert bench.respond(bench.sent(), 6, B) == [PartitionsRevoked({A: 1})]
    assert not m.may_deliver(A, 1)
    assert m.may_finish(A, 1)
    assert m.commit_identity({A: 1}).still_owned == {A}, "what is done may be committed until the release"
    m.released({A: 7})
    assert m.may_finish(A, 1), "another adoption was meant"
    m.released({A: 1})
    assert bench.kicks == 2
    assert not m.may_finish(A, 1)
    assert bench.sent().owned == [B]
    bench.now += 10
    assert not m.may_deliver(B, 2), "the session is over, whatever was heard since"


def test_each_wait_for_classic_members_is_reported_once_and_outlasts_the_poll_interval() -> None:
    bench, waiting = Bench(rebalance_timeout_ms=5_000), BrokerBusy(details={OTHER_PROTOCOL: True})
    assert bench.respond(bench.sent(), 0, error=BrokerBusy()) == []
    for member in (b"m1", b"m2"):
        [event] = bench.respond(bench.sent(1), 0, error=waiting)
        assert (type(event), type(event.error), event.fatal) == (HeartbeatFailed, BrokerBusy, False)
        bench.membership.failed(bench.sent(1), RequestTimedOut())
        bench.take_events()
        for _ in range(10):
            assert bench.respond(bench.sent(1), 0, error=waiting) == []
        bench.membership.mark_waiting()
        assert Joined(member) in bench.respond(bench.sent(1), 5)
        bench.respond(bench.sent(), 0, error=UnknownMember())


def test_an_earlier_adoption_is_not_the_present_one() -> None:
    """The user's loop was blocked: it still has records of serial 1."""
    bench = Bench()
    first = bench.join(A)
    assert first == {A: 1}
    [taken] = bench.respond(bench.sent(3.1), 0, error=UnknownMember())
    assert isinstance(taken, PartitionsLost)
    assert taken.partitions == {A: 1}
    assert bench.respond(bench.sent(), 8) == [Joined(b"m2")]
    assert bench.respond(bench.sent(), 9, A) == [PartitionsAssigned({A: 2})]
    m = bench.membership
    assert not m.may_deliver(A, 1)
    assert m.commit_identity({A: 1}) == (b"m2", 0, 0, frozenset())
    assert m.commit_identity({A: 2}) == (b"m2", 9, 1, {A})
    assert m.commit_identity({A: 2}).seq == 2


def test_max_poll_counts_from_the_last_call_and_waiting_is_polling() -> None:
    bench = Bench(rebalance_timeout_ms=5_000)
    bench.join(A)
    m = bench.membership
    m.mark_waiting()
    for _ in range(8):
        assert bench.respond(bench.sent(3.1), 6, A) == []
    m.mark_busy()
    assert bench.respond(bench.sent(3.1), 6, A) == []
    bench.step(2.0)
    [taken] = bench.take_events()
    assert isinstance(taken, PartitionsLost)
    assert "max_poll" in taken.reason
    assert bench.step(60) == [], "nothing, until the user calls"
    kicks = bench.kicks
    m.mark_busy()
    assert bench.kicks == kicks + 1
    assert [out.request.epoch for out in bench.step()] == [-1, 0]
    assert m.view.state.value == "joining"


def test_a_handler_that_began_long_ago_counts_from_then() -> None:
    bench = Bench(rebalance_timeout_ms=5_000)
    bench.join(A)
    began = bench.now
    bench.respond(bench.sent(3.1), 6, A)
    bench.membership.mark_busy(began)
    bench.step(2.0)
    assert [type(event) for event in bench.take_events()] == [PartitionsLost]


def test_errors_are_reported_once() -> None:
    bench = Bench()
    request = bench.sent()
    for error in (RequestTimedOut(), RequestTimedOut()):
        assert [type(out) for out in bench.membership.failed(request, error)] == [FindCoordinator]
    bench.membership.lookup_failed(NotAvailable())
    assert [type(event.error) for event in bench.take_events() if isinstance(event, HeartbeatFailed)] == [
        RequestTimedOut, NotAvailable,
    ]  # fmt: skip
    bench.respond(request, 5)
    bench.membership.lookup_failed(NotAvailable())
    assert len(bench.take_events()) == 1
    [refused] = bench.respond(bench.sent(5.0), 0, error=GroupFull())
    assert isinstance(refused, HeartbeatFailed)
    assert refused.fatal


def test_leaving_the_group() -> None:
    bench = Bench()
    bench.join(A)
    bench.membership.leave()
    request = bench.sent()
    assert (request.epoch, request.owned) == (-1, [])
    assert bench.respond(request, -1) == [Left()]
    assert bench.membership.has_left
    assert bench.step(100) == []


def test_a_rejection_ends_without_a_rejoin() -> None:
    bench = Bench()
    bench.join(A)
    bench.membership.lookup_failed(error := NotAuthorized())
    assert bench.take_events() == [HeartbeatFailed(error, fatal=True)]
    assert [type(event) for event in bench.respond(bench.sent(), 6, A)] == [Accepted]
    assert bench.respond(bench.sent(3), 6, A) == []
