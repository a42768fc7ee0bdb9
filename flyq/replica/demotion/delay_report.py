"""A broker's report of its replicas' recent delays and of its own load (B12). Times are in seconds."""

from __future__ import annotations

from collections import deque
from math import inf
from random import Random
from typing import Annotated, NamedTuple

import msgspec

from flyq.replica.core.ack_timer import WINDOW_SECONDS
from flyq.replica.core.state import ReplicationState
from flyq.replica.liveness.connectivity import Connectivity

REPORT_SECONDS = 2.0
MAX_TIMER_SECONDS = 0.5
ROUND_TRIPS = 8
"""Distance explains a delay of this many round trips, which TCP needs to send a large batch after a pause."""

_Amount = Annotated[float, msgspec.Meta(ge=0)]


class Suspension(msgspec.Struct, frozen=True):
    """A suspension of a broker's automatic demotion (B15). The highest `version` counts, and `seconds` remain."""

    version: int
    seconds: _Amount
    reason: str


class DelayReport(msgspec.Struct, frozen=True):
    """One broker's last `WINDOW_SECONDS`. The field names are part of the wire format.

    Attributes:
        delays: By broker, including this one, how long its replicas took to store this leader's appends.
        flush: The typical duration of a flush.
        loop_lag: The typical delay of the event loop's timers.
        latest_lag: The same since the previous report, which a single pause affects only once.
        cpu: The CPU seconds that the process used per second.
        produced, fetched: The bytes per second from and to clients.
        pushed: The bytes per second that each follower confirmed.
        suspensions: All that the sender knows, by broker.
        stopping: The sender's incarnation, once it has announced its stop (B16).
    """

    delays: dict[int, _Amount] = {}
    flush: _Amount = 0.0
    loop_lag: _Amount = 0.0
    latest_lag: _Amount = 0.0
    cpu: _Amount = 0.0
    produced: _Amount = 0.0
    fetched: _Amount = 0.0
    pushed: dict[int, _Amount] = {}
    suspensions: dict[int, Suspension] = {}
    stopping: int | None = None


class Usage(NamedTuple):
    """The running totals of a broker's CPU seconds, and of the bytes from and to its clients."""

    cpu: float = 0.0
    produced: float = 0.0
    fetched: float = 0.0


class Waits:
    """Averages recent waits, weighted by their duration, because a long wait also delays more writes."""

    def __init__(self) -> None:
        self._sum = self._squares = 0.0
        self._periods: deque[tuple[float, float]] = deque(maxlen=round(WINDOW_SECONDS / REPORT_SECONDS))

    def add(self, seconds: float) -> None:
        self._sum += seconds
        self._squares += seconds * seconds

    def latest(self) -> float:
        """Return the average of the period that ended last."""
        total, squares = self._periods[-1]
        return squares / total if total > 0 else 0.0

    def end_period(self) -> float:
        """Return the average of the window that ends now."""
        self._periods.append((self._sum, self._squares))
        self._sum = self._squares = 0.0
        total = sum(seconds for seconds, _ in self._periods)
        return sum(squares for _, squares in self._periods) / total if total > 0 else 0.0


def timer_seconds(rng: Random) -> float:
    """Return the duration of the next timer that samples the event loop's lag.

    It is random because a CPU quota is periodic: a fixed timer could always expire just as the process may run again.
    """
    return rng.uniform(0.0, MAX_TIMER_SECONDS)


class DelayReporter:
    """Builds a report every `REPORT_SECONDS`. The caller adds to `flushes` and `loop_lags`."""

    def __init__(self) -> None:
        self.flushes, self.loop_lags = Waits(), Waits()
        self._totals: deque[tuple[float, Usage, dict[int, int]]] = deque(maxlen=round(WINDOW_SECONDS / REPORT_SECONDS))
        self._round_trips: dict[int, tuple[int, float]] = {}
        """Each peer's incarnation and its lowest round trip. A recent round trip would include a full link's queue."""

    def report(self, shared: ReplicationState, links: Connectivity, usage: Usage, now: float) -> DelayReport:
        """Return the report for the window that ends now."""
        self._update_round_trips(shared, links)
        pushed = {peer: link.confirmed_bytes for peer, link in shared.links.items()}
        since, used_before, pushed_before = self._totals[0] if self._totals else (-inf, usage, pushed)
        self._totals.append((now, usage, pushed))

        def rate(total: float, before: float) -> float:
            return max(0.0, total - before) / (now - since)  # deleting a topic lowers the totals of clients

        distances = {peer: ROUND_TRIPS * lowest for peer, (_, lowest) in self._round_trips.items()}
        delays = shared.ack_timer.delays(now)
        return DelayReport(
            delays={broker: max(0.0, delay - distances.get(broker, 0.0)) for broker, delay in delays.items()},
            flush=self.flushes.end_period(),
            loop_lag=self.loop_lags.end_period(),
            latest_lag=self.loop_lags.latest(),
            cpu=rate(usage.cpu, used_before.cpu),
            produced=rate(usage.produced, used_before.produced),
            fetched=rate(usage.fetched, used_before.fetched),
            pushed={peer: rate(total, pushed_before.get(peer, 0)) for peer, total in pushed.items()},
        )

    def _update_round_trips(self, shared: ReplicationState, links: Connectivity) -> None:
        for peer, state in links.peer.items():
            if state.round_trip is not None:
                incarnation, lowest = self._round_trips.get(peer, (0, inf))
                if incarnation != shared.incarnation_of(peer) or state.round_trip < lowest:
                    self._round_trips[peer] = shared.incarnation_of(peer), state.round_trip
