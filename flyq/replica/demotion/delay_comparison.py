"""Compare one broker with the others, in one set of delay reports (B13). Times are in seconds.

A slow broker shows on all its links: leaders wait for it as a follower, and as a leader it waits for all its followers
or for its own disk. A single slow link shows at two brokers, and so blames neither.
"""

from __future__ import annotations

from collections.abc import Mapping
from statistics import median_high, median_low

from flyq.model.slow_broker import Cause
from flyq.replica.demotion.delay_report import DelayReport
from flyq.replica.liveness.disk_state import CPU_DELAY_FACTOR

LATE_SECONDS = 0.15
LATE_FACTOR = 3
"""A broker is late if its delay reaches `LATE_SECONDS`, and this multiple of the delay among the other brokers."""
CAUSE_SECONDS = 0.03
CAUSE_FACTOR = 3
"""Flushes or timers explain a delay if they take `CAUSE_SECONDS`, and this multiple of the other brokers' time."""


class DelayComparison:
    """`reports` has the report of `broker`, and those of at least two others.

    `earlier` is a recent value of `others_delay`. A slow leader can block producers, which leaves the others idle.
    """

    def __init__(self, broker: int, reports: Mapping[int, DelayReport], earlier: float | None) -> None:
        self.broker = broker
        self.reports = reports
        self._own = reports[broker]
        self.others = {other: report for other, report in reports.items() if other != broker}
        self.delay = self._delay()
        """The delay that the broker adds to writes, or None without samples."""
        measured = [median_high(delays) for other in self.others if (delays := self._delays_of(other))]
        self.others_delay = max(measured, default=None)
        """The delay of the slowest other broker, or None without samples."""
        self._earlier = earlier

    def _delay(self) -> float | None:
        """Most of a broker's links must agree. A single link counts only if its other end has another to compare."""
        broker, own, others = self.broker, self._own.delays, self.others
        leaders = [leader for leader, report in others.items() if broker in report.delays]
        followers = [follower for follower in own if follower in others]
        if not leaders and not followers:
            # A starved broker can miss heartbeats so often that it is rarely in an ISR.
            is_starved = self._own.latest_lag >= LATE_SECONDS and self.cause() == "cpu"
            return self._own.latest_lag if is_starved and any(it.delays for it in others.values()) else None
        delays = [own[broker]] if broker in own else []
        if len(leaders) > 1 or (leaders and (self._has_other_follower(leaders[0]) or self.cause() != "network")):
            delays.append(median_low(self._delays_of(broker)))
        if len(followers) > 1 or (not leaders and self._delays_of(followers[0])):
            delays.append(median_low(own[follower] for follower in followers))
        return max(delays, default=None)

    def _has_other_follower(self, leader: int) -> bool:
        return any(follower != leader and follower in self.others for follower in self.others[leader].delays)

    def _delays_of(self, broker: int) -> list[float]:
        """Return the delays that the other brokers measure for one of their followers."""
        leaders = [report for leader, report in self.others.items() if leader != broker]
        return [report.delays[broker] for report in leaders if broker in report.delays]

    def usual_delay(self) -> float | None:
        """Return `others_delay` or an estimate of it, or None if it is unknown."""
        if self.others_delay is not None:
            return self.others_delay
        local = max(report.flush + report.loop_lag for report in self.others.values())
        if self.cause() != "network":
            return local
        # If the other brokers have replicated nothing between themselves, their network may be just as slow.
        return None if self._earlier is None else max(self._earlier, local)

    def is_late(self) -> bool:
        """Return whether the broker delays writes much more than any other."""
        if self.delay is None or self.delay < LATE_SECONDS:
            return False
        usual = self.usual_delay()
        return usual is not None and self.delay >= LATE_FACTOR * usual

    def has_recovered(self) -> bool:
        """Return whether the delay is below half of either limit, or nothing is written."""
        return self.delay is None or 2 * self.delay < max(LATE_SECONDS, LATE_FACTOR * (self.usual_delay() or 0.0))

    def cause(self) -> Cause:
        """Return the likely cause of a delay. It is the network if the broker's own measurements are ordinary."""
        own, others = self._own, self.others.values()
        usual_lag = median_low(report.loop_lag for report in others)
        usual_flush = median_low(report.flush for report in others)
        lacks_cpu = own.loop_lag >= max(CAUSE_SECONDS, CAUSE_FACTOR * usual_lag)
        if lacks_cpu and own.flush < CPU_DELAY_FACTOR * own.loop_lag:
            return "cpu"
        return "disk" if own.flush >= max(CAUSE_SECONDS, CAUSE_FACTOR * usual_flush) else "network"
