"""The request memory budget: no request waits forever, and the limit holds (I18)."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from hypothesis import given, settings
from hypothesis import strategies as st

from flyq.model.limits import KIB, MIB
from flyq.protocol.assembler import RECEIVE_BUFFER, FrameAssembler
from flyq.protocol.budget import ByteBudget
from flyq.protocol.frame import Kind, pack_frame


class Sender:
    """A connection whose peer sends one frame as fast as it is read; the test decides when to respond."""

    def __init__(self, budget: ByteBudget, shared: bytearray, size: int) -> None:
        self.budget = budget
        self.assembler = FrameAssembler(shared, budget)
        self.unread = pack_frame(Kind.REQUEST, 6, 1, 1, b"", size) + bytes(size)
        self.cost = 0

    def read(self) -> None:
        """One read of the socket, as far as the connection may read at all."""
        if (
            self.assembler.awaited_bytes
            or not self.unread
            or (self.budget.is_overcommitted and not self.assembler.reserved)
        ):
            return
        buffer = self.assembler.get_buffer()
        count = min(len(buffer), len(self.unread))
        buffer[:count] = self.unread[:count]
        self.unread = self.unread[count:]
        for frame in self.assembler.received(count):
            self.cost = frame.cost
        if self.assembler.awaited_bytes:
            self.budget.wait(self.assembler.awaited_bytes, self.assembler.granted, self.assembler.buffered)

    def respond(self) -> bool:
        cost, self.cost = self.cost, 0
        self.budget.release(cost)
        return cost > 0


@settings(deadline=None, max_examples=30)
@given(
    st.lists(st.sampled_from([10, 900, 5 * KIB, 100 * KIB, 300 * KIB, 600 * KIB, 3 * MIB]), min_size=1, max_size=30),
    st.lists(st.integers(0, 29), min_size=1, max_size=50),
)
def test_every_request_is_served_and_memory_stays_bounded(sizes: list[int], turns: list[int]) -> None:
    """This holds for any order of socket reads, even if responses are sent only when nothing else progresses."""
    budget = ByteBudget(2 * MIB)
    shared = bytearray(RECEIVE_BUFFER)
    senders = [Sender(budget, shared, size) for size in sizes]
    bound = max(2 * MIB + 2 * MIB // 8, max(sizes) + 2 * MIB // 5) + 3 * RECEIVE_BUFFER + 2 * KIB * len(sizes)
    response_count = 0
    while response_count < len(senders):
        before = sum(len(sender.unread) for sender in senders)
        for turn in [*turns, *range(len(senders))]:
            senders[turn % len(senders)].read()
            assert budget.used <= bound
            assert budget.is_contended == (budget.waiting > 0 or budget.used > budget.limit)
        if sum(len(sender.unread) for sender in senders) == before:
            progress = sum(sender.respond() for sender in senders)
            assert progress, f"{len(senders) - response_count} requests wait for ever"
            response_count += progress
    assert budget.used == budget.waiting == 0
    assert not budget.is_contended


def test_contention_ends_when_the_last_waiter_leaves_or_is_granted() -> None:
    budget = ByteBudget(100)
    budget.take(60)
    seen: list[bool] = []
    leave = budget.wait(90, lambda: None)
    assert budget.is_contended
    leave()
    seen.append(budget.is_contended)
    budget.wait(90, lambda: seen.append(budget.is_contended))
    budget.release(60)
    assert seen == [False, False]


def test_partial_frames_do_not_block_their_own_reservation() -> None:
    budget = ByteBudget(100)
    budget.take(60)
    got: list[str] = []
    for name in "abc":
        budget.take(20)
        budget.wait(90, lambda name=name: got.append(name), buffered=20)  # type: ignore[misc]
    assert budget.used == 120
    assert not budget.is_overcommitted, "what waits is not what is served"
    budget.release(60)
    assert got == ["a"]
    budget.release(20)  # the start of a's frame, which is part of its memory now
    budget.release(90)
    assert got == ["a", "b"]


def test_a_cancelled_waiter_no_longer_blocks_others() -> None:
    budget = ByteBudget(100)
    budget.take(50)
    got: list[str] = []
    budget.take(10)
    leave = budget.wait(100, lambda: got.append("a"), buffered=10)
    budget.wait(40, lambda: got.append("b"))
    assert got == []
    leave()
    leave()
    assert got == ["b"]
    budget.release(10)
    budget.release(50)
    budget.release(40)
    assert budget.used == 0


def test_large_frames_leave_a_share_to_small_ones() -> None:
    budget = ByteBudget(40 * MIB)
    assert budget.try_take(20 * MIB)
    assert not budget.try_take(20 * MIB)
    assert budget.try_take(12 * MIB)
    for _ in range(8):
        assert budget.try_take(MIB)
    assert not budget.try_take(MIB)


def test_small_frames_keep_to_their_share_while_a_large_one_waits() -> None:
    budget = ByteBudget(40 * MIB)
    for _ in range(40):
        assert budget.try_take(MIB)
    got: list[int] = []
    budget.wait(32 * MIB, lambda: got.append(1))
    for _ in range(31):
        budget.release(MIB)
        assert not budget.try_take(MIB), "small frames would keep the large one out for ever"
    assert got == []
    budget.release(MIB)
    assert got == [1]
    budget.release(MIB)
    assert budget.try_take(MIB)


def test_thousands_can_be_served_at_once() -> None:
    """Each gives its start back when it is served, which must not nest."""
    budget = ByteBudget(40 * MIB)
    budget.take(40 * MIB)
    served: deque[int] = deque()

    def granted(number: int) -> Callable[[], None]:
        def call() -> None:
            served.append(number)
            budget.release(100)

        return call

    for number in range(3000):
        budget.take(100)
        budget.wait(1000, granted(number), buffered=100)
    budget.release(40 * MIB)
    assert list(served) == list(range(3000))


def test_a_little_room_beyond_the_limit_is_for_small_frames() -> None:
    budget = ByteBudget(800)
    assert budget.try_take(790)
    assert not budget.try_take(20)
    assert budget.try_take_remainder(110)
    assert not budget.try_take_remainder(20)
    assert not budget.is_overcommitted
    budget.take(1)
    assert budget.is_overcommitted
    notifications: list[int] = []
    budget.call_when_available(lambda: notifications.append(1))
    budget.release(1)
    budget.release(110)
    assert notifications == [1]
