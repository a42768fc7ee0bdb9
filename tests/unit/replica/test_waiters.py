"""Waiters are woken once, in offset order, and do not leak."""

from __future__ import annotations

from flyq.replica.waiters import ReadWaiters


def test_readers_are_woken_once_and_in_the_order_of_offsets() -> None:
    waiters = ReadWaiters()
    woken: list[int] = []
    for offset in (5, 1, 3):
        waiters.add(offset, lambda offset=offset: woken.append(offset))
    waiters.advanced(4)
    assert woken == [1, 3]
    waiters.advanced(4)
    assert woken == [1, 3]
    waiters.wake_all()
    assert woken == [1, 3, 5]


def test_cancelled_readers_do_not_pile_up() -> None:
    waiters = ReadWaiters()
    for _ in range(10_000):
        waiters.add(10, lambda: None)()
    assert len(waiters) == 0
    assert len(waiters._heap) < 200


def test_a_reader_may_wait_again_while_it_is_woken() -> None:
    waiters = ReadWaiters()
    woken: list[str] = []
    waiters.add(0, lambda: (woken.append("first"), waiters.add(9, lambda: woken.append("second")))[0])
    waiters.advanced(5)
    assert woken == ["first"]
    waiters.advanced(10)
    assert woken == ["first", "second"]
