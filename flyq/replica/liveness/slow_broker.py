"""Decide which broker is slow (B13), and what the controller does about it (B14). Times are in seconds.

Every broker runs the detector on the same reports, so a new controller continues where its predecessor stopped. A wrong
decision costs a change of leaders and one in-sync replica above min.insync.replicas, never safety.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterable, Iterator
from math import inf
from statistics import mode
from typing import NamedTuple

from flyq.metadata.commands.commands import Command, MarkSlow
from flyq.metadata.controller.brokers import may_mark_slow
from flyq.metadata.controller.levels import level_command
from flyq.metadata.image.image import MetadataImage, PartitionState
from flyq.model.feature_levels import DEMOTION_LEVEL
from flyq.model.slow_broker import Cause
from flyq.replica.core.ack_timer import WINDOW_SECONDS
from flyq.replica.liveness.delay_comparison import Comparison, traffic
from flyq.replica.liveness.delay_report import REPORT_SECONDS, DelayReport
from flyq.replica.liveness.sessions import RETRY_SECONDS

CHECKS = 14
LATE_CHECKS = 10
"""A broker is slow if it was late in this many of its last `CHECKS` checks. One pause is in fewer windows."""
FRESH_SECONDS = 5.0
"""A broker is checked only this soon after its last report, or a pause would count both while it lasts and after it."""
HISTORY_SECONDS = 60.0
"""Checks count for this long. A broker that keeps leaving the ISR has no samples in between."""
RECOVERY_SECONDS = 60.0
MAX_RECOVERY_SECONDS = 900.0
"""The time for recovery doubles up to this limit, if the broker is slow again within this time of its last recovery."""
PEAK_SECONDS = 600.0
HANDOVER_SECONDS = 5.0
"""The minimum interval between a demoted controller's attempts to hand over its role."""


class SlowBroker(NamedTuple):
    broker_id: int
    cause: Cause


class SlowBrokerDetector:
    """Names at most one slow broker. Call `observe` with new metadata, and `check` after each own report."""

    def __init__(self) -> None:
        self.slow: SlowBroker | None = None
        self._image = MetadataImage("")
        self._reports: dict[int, tuple[float, DelayReport]] = {}
        self._checks: defaultdict[int, deque[tuple[float, Cause]]] = defaultdict(lambda: deque(maxlen=CHECKS))
        """The time and result of each broker's last checks that had samples."""
        self._others_delays: dict[int, tuple[float, float]] = {}
        """The time and value of the last `Comparison.others_delay` for each broker."""
        self._traffic: deque[float] = deque(maxlen=round(PEAK_SECONDS / REPORT_SECONDS))
        self._starting: set[int] = set()
        """The brokers that have not caught up since they started."""
        self._late_at = -inf
        self._recovery_seconds = RECOVERY_SECONDS
        self._recovered: tuple[int | None, float] = None, -inf

    def record(self, broker: int, report: DelayReport, now: float) -> None:
        """Record a report of this broker or another one."""
        self._reports[broker] = now, report

    def observe(self, image: MetadataImage, now: float) -> None:
        """Adopt the controller's mark, and judge a broker anew after its restart or the end of its demotion."""
        before, self._image = self._image, image
        if before.brokers is image.brokers:
            return
        restarted = {
            broker
            for broker, state in image.brokers.items()
            if broker not in before.brokers or before.brokers[broker].incarnation != state.incarnation
        }
        returned = before.demoted - image.demoted
        if restarted or returned:
            self._checks.clear()
            self._starting |= restarted
        if self.slow is not None and self.slow.broker_id not in image.brokers.keys() - restarted - returned:
            self._clear(now)
        for broker in image.demoted - before.demoted:
            if cause := image.brokers[broker].slow:
                self._name(SlowBroker(broker, cause), now)

    def check(self, now: float) -> None:
        """Update `slow` from the latest reports."""
        image = self._image
        reports = {
            broker: report
            for broker, (received_at, report) in self._reports.items()
            if broker in image.brokers and now - received_at <= WINDOW_SECONDS
        }
        self._traffic.append(max((traffic(reports, broker) for broker in reports), default=0.0))
        if self._starting - image.fenced - image.avoided:
            self._starting &= _catching_up(image)
        if self.slow is not None:
            self._check_recovery(self._comparison(self.slow.broker_id, reports, now), now)
            return
        for broker in sorted(reports.keys() - image.avoided - self._starting):
            comparison = self._comparison(broker, reports, now)
            if comparison is None or comparison.delay is None or now - self._reports[broker][0] > FRESH_SECONDS:
                continue
            is_late = (
                comparison.is_late()
                and not comparison.is_overloaded(max(self._traffic))
                and not _is_moving_replicas(image, broker)
            )
            self._checks[broker].append((now, comparison.cause() if is_late else ""))
            causes = [cause for at, cause in self._checks[broker] if cause and now - at <= HISTORY_SECONDS]
            if len(causes) >= LATE_CHECKS:
                self._name(SlowBroker(broker, mode(causes)), now)
                return

    def _comparison(self, broker: int, reports: dict[int, DelayReport], now: float) -> Comparison | None:
        healthy = reports.keys() - self._image.fenced - self._image.avoided - {broker}
        if broker not in reports or len(healthy) < 2:
            return None
        measured_at, earlier = self._others_delays.get(broker, (-inf, None))
        compared = {each: reports[each] for each in (broker, *healthy)}
        comparison = Comparison(broker, compared, earlier if now - measured_at <= HISTORY_SECONDS else None)
        if comparison.others_delay is not None:
            self._others_delays[broker] = now, comparison.others_delay
        return comparison

    def _check_recovery(self, comparison: Comparison | None, now: float) -> None:
        # Only a mark needs the longer time, because its end moves roles back.
        is_marked = any(state.slow for state in self._image.brokers.values())
        seconds = self._recovery_seconds if is_marked else RECOVERY_SECONDS
        if comparison is not None and not comparison.has_recovered():
            self._late_at = now
        elif now - self._late_at >= seconds - WINDOW_SECONDS:  # the first good window counts too
            self._clear(now)

    def _name(self, slow: SlowBroker, now: float) -> None:
        if self.slow is None or self.slow.broker_id != slow.broker_id:
            broker, recovered_at = self._recovered
            is_repeated = broker == slow.broker_id and now - recovered_at < MAX_RECOVERY_SECONDS
            doubled = min(2 * self._recovery_seconds, MAX_RECOVERY_SECONDS)
            self._recovery_seconds = doubled if is_repeated else RECOVERY_SECONDS
        self.slow, self._late_at = slow, now

    def _clear(self, now: float) -> None:
        assert self.slow is not None
        self._recovered, self.slow = (self.slow.broker_id, now), None
        self._checks.clear()


def _partitions(image: MetadataImage) -> Iterator[PartitionState]:
    return (state for topic in image.topics_by_id.values() for state in topic.partitions)


def _catching_up(image: MetadataImage) -> set[int]:
    incomplete = (state for state in _partitions(image) if state.isr and len(state.isr) < len(state.replicas))
    return {broker for state in incomplete for broker in state.original if broker not in state.isr}


def _is_moving_replicas(image: MetadataImage, broker: int) -> bool:
    return any(state.reassignment and broker in (state.leader, *state.adding) for state in _partitions(image))


class Demoter:
    """The decisions of the controller, whose id is `me`."""

    def __init__(self, me: int) -> None:
        self._me = me
        self._proposed_at = self._handed_over_at = -inf

    def command(self, image: MetadataImage, slow: SlowBroker | None, now: float) -> Command | None:
        """Return the next command that makes the mark in the metadata agree with `slow`."""
        if now - self._proposed_at < RETRY_SECONDS:
            return None
        command = _mark_command(image, slow)
        if command is not None:
            self._proposed_at = now
        return command

    def successor(self, image: MetadataImage, voters: Iterable[int], now: float) -> int | None:
        """Return the first of `voters` that should replace this controller, if this controller is demoted."""
        if self._me not in image.demoted or now - self._handed_over_at < HANDOVER_SECONDS:
            return None
        healthy = image.brokers.keys() - image.fenced - image.avoided
        successor = next((voter for voter in voters if voter in healthy), None)
        if successor is not None:
            self._handed_over_at = now
        return successor


def _mark_command(image: MetadataImage, slow: SlowBroker | None) -> Command | None:
    for broker in image.demoted:
        if image.brokers[broker].slow and (slow is None or slow.broker_id != broker):
            return MarkSlow(broker, image.brokers[broker].incarnation, "")
    if slow is None or not may_mark_slow(image, slow.broker_id) or not image.supports(DEMOTION_LEVEL):
        return None
    incarnation = image.brokers[slow.broker_id].incarnation
    return level_command(image, DEMOTION_LEVEL) or MarkSlow(slow.broker_id, incarnation, slow.cause)
