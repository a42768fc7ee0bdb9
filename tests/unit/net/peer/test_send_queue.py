"""The send queue keeps order, writes at most one chunk ahead of the socket and does not copy large buffers."""

from __future__ import annotations

import asyncio
from typing import Any, cast

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from flyq.net.peer.send_queue import SendQueue


class System:
    """An `asyncio.Transport` whose system takes `room` bytes until `take` is called."""

    def __init__(self, room: int) -> None:
        self.room = room
        self.writes: list[Any] = []
        self.waiting = 0
        self.most_waiting = 0
        self.out: SendQueue | None = None

    def set_write_buffer_limits(self, high: int) -> None:
        assert high == 0

    def get_write_buffer_size(self) -> int:
        return self.waiting

    def is_closing(self) -> bool:
        return False

    def write(self, data: Any) -> None:
        assert self.waiting == 0, "written to a transport that said that it is full"
        self.writes.append(data)
        taken = min(self.room, len(data))
        self.room -= taken
        self.waiting = len(data) - taken
        self.most_waiting = max(self.most_waiting, self.waiting)
        if self.waiting:
            assert self.out is not None
            self.out.pause()

    def take(self, room: int) -> None:
        taken = min(room, self.waiting)
        self.waiting -= taken
        self.room = room - taken
        if taken and not self.waiting:
            assert self.out is not None
            self.out.resume()

    @property
    def sent(self) -> bytes:
        return b"".join(self.writes)


def joined(room: int) -> tuple[SendQueue, System, asyncio.AbstractEventLoop]:
    loop = asyncio.new_event_loop()
    out, system = SendQueue(loop, None), System(room)
    system.out = out
    out.begin(cast(asyncio.Transport, system))
    return out, system, loop


def turn(loop: asyncio.AbstractEventLoop, passes: int = 50) -> None:
    for _ in range(passes):
        loop.call_soon(loop.stop)
        loop.run_forever()


PARTS = st.lists(
    st.integers(0, 2000) | st.sampled_from([32 * 1024, 32 * 1024 + 1, 256 * 1024, 256 * 1024 + 1, 600_000]), max_size=8
)


@pytest.mark.slow
@given(PARTS, st.integers(0, 10**6), st.lists(st.integers(50_000, 400_000), min_size=1, max_size=5))
@settings(deadline=None, max_examples=100)
def test_everything_leaves_in_order_however_slow_the_system_is(sizes: list[int], room: int, takes: list[int]) -> None:
    out, system, loop = joined(room)
    parts = [bytes([number + 1]) * size for number, size in enumerate(sizes)]
    total = sum(sizes)
    out.put(parts, total)
    assert out.unsent == total
    step = 0
    turn(loop)
    while out.unsent:
        assert sum(map(len, system.writes)) - system.waiting + out.unsent == total
        system.take(takes[step % len(takes)])
        step += 1
        turn(loop, 5)
    assert system.sent == b"".join(parts)
    assert system.most_waiting <= 256 * 1024
    loop.close()


def test_small_parts_leave_together_and_large_ones_are_not_copied() -> None:
    out, system, loop = joined(10**7)
    large = bytearray(300_000)
    out.put([b"head", b"small"], 9)
    out.put([b"more", large], 4 + len(large))
    turn(loop)
    assert bytes(system.writes[0]) == b"headsmallmore"
    assert all(memoryview(piece).obj is large for piece in system.writes[1:])
    assert [len(piece) for piece in system.writes[1:]] == [256 * 1024, 300_000 - 256 * 1024]
    loop.close()


def test_a_turn_of_the_loop_is_bounded() -> None:
    out, system, loop = joined(10**8)
    out.put([bytes(10 * 2**20)], 10 * 2**20)
    turn(loop, 1)
    assert 2**20 <= len(system.sent) <= 2 * 2**20
    turn(loop)
    assert out.unsent == 0
    loop.close()


def test_a_drain_hands_everything_over() -> None:
    out, system, loop = joined(10**8)
    out.pause()
    out.put([bytes(2**20), b"end"], 2**20 + 3)
    turn(loop)
    assert not system.writes
    out.drain()
    assert system.sent == bytes(2**20) + b"end"
    loop.close()


@pytest.mark.parametrize("paused", [True, False])
def test_clear_drops_queued_data(paused: bool) -> None:
    out, system, loop = joined(10**8)
    if paused:
        out.pause()
    out.put([b"x"], 1)
    out.clear()
    turn(loop)
    assert out.unsent == 0
    assert not system.writes
    out.resume()
    loop.close()
