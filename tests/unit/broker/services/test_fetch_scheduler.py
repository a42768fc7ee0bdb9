"""When waiting fetches expire, on a loop whose time the test sets."""

from __future__ import annotations

import heapq
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from typing import Any

import pytest

from flyq.broker.services.fetch.scheduler import FetchScheduler


class Loop:
    def __init__(self) -> None:
        self.now = 0.0
        self._timers: list[tuple[float, int, Callable[[], object]]] = []

    def time(self) -> float:
        return self.now

    def call_later(self, delay: float, function: Callable[..., object], *args: object) -> None:
        timer = partial(function, *args)
        heapq.heappush(self._timers, (self.now + delay, id(timer), timer))

    def run(self) -> None:
        while self._timers:
            self.now, _, timer = heapq.heappop(self._timers)
            timer()


class Fetch:
    def __init__(self, loop: Loop) -> None:
        self._loop = loop
        self.expired_at = float("inf")

    def read_again(self) -> int:
        return 0

    def time_out(self) -> None:
        self.expired_at = self._loop.now


@pytest.mark.parametrize(("wait_ms", "lateness"), [(500, 0.02), (60_000, 0.1)])
def test_fetches_expire_in_groups_and_only_slightly_late(wait_ms: int, lateness: float) -> None:
    loop: Any = Loop()
    scheduler, fetches = FetchScheduler(loop, nullcontext), {number / 1000: Fetch(loop) for number in range(1000)}
    for start, fetch in fetches.items():
        loop.call_later(start, scheduler.set_timeout, fetch, wait_ms)
    loop.run()
    delays = [fetch.expired_at - start - wait_ms / 1000 for start, fetch in fetches.items()]
    assert delays[0] == 0 and min(delays) > -0.001 and max(delays) <= lateness
    assert len({fetch.expired_at for fetch in fetches.values()}) <= 1 / lateness + 2
