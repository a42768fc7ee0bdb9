"""`Pacing` against a model of a bottleneck: a run with a backlog commits at least half of what is possible."""

from __future__ import annotations

from collections.abc import Callable
from math import inf

import pytest

from flyq.client.group.exactly_once.pacing import INITIAL_BYTES, Pacing

RECORD = 1_000


class Model:
    """Each transaction takes `overhead(now)` seconds, and its bytes flow at `rate(now)` after a burst."""

    def __init__(
        self, timeout: float, rate: Callable[[float], float], overhead: Callable[[float], float], burst: float = 0
    ) -> None:
        self.pacing = Pacing(timeout)
        self.timeout, self.rate, self.overhead, self.burst = timeout, rate, overhead, burst
        self.now, self.tokens = 0.0, burst
        self.commits: list[tuple[float, int]] = []
        self.timeouts = 0

    def run(self, seconds: float) -> Model:
        while self.now < seconds:
            pacing, started, size = self.pacing, self.now, 0
            limit = max(RECORD, pacing.max_bytes // RECORD * RECORD)
            self.now += self.overhead(self.now)
            self.tokens = min(self.burst, self.tokens + self.now - started)
            while not size or (size < limit and self.now - started < min(pacing.max_seconds, self.timeout)):
                step = min(limit - size, pacing.step_bytes)
                self.tokens -= step / self.rate(self.now)
                self.now, self.tokens, size = self.now + max(0, -self.tokens), max(0, self.tokens), size + step
            if self.now - started > self.timeout:
                self.timeouts += 1
                pacing.timed_out(size)
            else:
                self.commits.append((self.now, size))
                pacing.committed(size, self.now - started, is_full=True)
        return self

    def worst_minute(self, start: int = 0, end: float = inf) -> float:
        """Return the lowest rate of committed bytes in any minute between these times."""
        starts = range(start, int(min(end, self.now)) - 59)
        return min(sum(size for at, size in self.commits if t < at <= t + 60) for t in starts) / 60


@pytest.mark.parametrize("burst", [0, 1])
@pytest.mark.parametrize("timeout", [1, 3, 10, 60])
@pytest.mark.parametrize("rate", [5e3, 500e3, 20e6])
def test_a_constant_bottleneck(rate: float, timeout: float, burst: float) -> None:
    model = Model(timeout, lambda _: rate, lambda _: 0.02, burst).run(180)
    assert model.worst_minute() > 0.8 * rate
    assert model.timeouts <= (1 if INITIAL_BYTES / rate > timeout or timeout <= 2 * burst else 0)


@pytest.mark.parametrize("timeout", [2, 10, 60])
@pytest.mark.parametrize("before", [1e6, 20e6])
def test_a_bottleneck_that_appears_and_disappears(timeout: float, before: float) -> None:
    slow = before / 40
    rate = lambda now: slow if 70 <= now < 200 else before  # noqa: E731
    model = Model(timeout, rate, lambda _: 0.02).run(300)
    assert model.worst_minute(70, 200) > 0.5 * slow
    assert model.worst_minute(200) > 0.8 * before
    assert model.timeouts <= 1


@pytest.mark.parametrize(("timeout", "overhead"), [(2, 0.5), (10, 3), (60, 0.5), (60, 2)])
def test_latency_does_not_shrink_transactions_for_good(timeout: float, overhead: float) -> None:
    model = Model(timeout, lambda _: 2e6, lambda now: overhead if now >= 30 else 0.02).run(240)
    # The best that transactions of any one size commit in every minute.
    writes = [n / 10 for n in range(1, int(10 * (timeout - overhead)) + 1)]
    possible = max(2e6 * seconds * (60 // (overhead + seconds)) / 60 for seconds in writes)
    assert model.worst_minute() > 0.5 * possible


def test_the_budget_stays_ahead_of_a_fast_run_and_shrinks_when_it_is_idle() -> None:
    pacing, per_interval = Pacing(60), 5_000_000
    for _ in range(4):
        pacing.committed(pacing.max_bytes, 0.02, is_full=True)
    for _ in range(100):
        assert pacing.max_bytes > 1.5 * per_interval
        pacing.committed(per_interval, 0.05, is_full=False)
    for _ in range(100):
        pacing.committed(0, 0.0, is_full=False)
    assert pacing.max_bytes == INITIAL_BYTES
