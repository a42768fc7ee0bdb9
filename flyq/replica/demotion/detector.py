"""Decide which brokers are slow (B13). Times are in seconds.

A write waits for its slowest replica, so a broker matters if it delays writes much more than the other brokers do.
The detector asks three questions about each broker, every two seconds:

1. Is it *late*, compared with the others (`delay_comparison`)? If it is not, because another broker on its host is
   late too, is it late compared with the other hosts?
2. Would a healthy broker be just as late in its place (`slow_exemptions`)?
3. Has it been late, without an exemption, in most of its recent checks? Then it is *slow*, until it has recovered.

Every broker runs the detector on the same reports, so a new controller continues where its predecessor stopped. The
detector only names brokers; `demoter` acts. A wrong decision never affects safety.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Mapping, Set
from math import inf
from statistics import mode
from typing import NamedTuple

from flyq.metadata.image.image import MetadataImage
from flyq.model.racks import Racks, count_by_rack, rack_of
from flyq.model.slow_broker import Cause
from flyq.replica.core.ack_timer import WINDOW_SECONDS
from flyq.replica.demotion import exemptions
from flyq.replica.demotion.delay_comparison import DelayComparison
from flyq.replica.demotion.delay_report import DelayReport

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
MIN_OTHERS = 2
"""With only one other broker or host to compare with, either end of their link could be at fault."""


class SlowBroker(NamedTuple):
    """`is_alone` means that it is much slower than every other broker, and not only than those on other hosts."""

    cause: Cause
    is_alone: bool = True


class _LateCheck(NamedTuple):
    at: float
    cause: Cause
    is_alone: bool
    is_overloaded: bool


class _History:
    """What the detector remembers of one broker."""

    def __init__(self) -> None:
        self.checks: deque[_LateCheck | None] = deque(maxlen=CHECKS)
        """The last checks that had samples. None means that the broker was not late."""
        self.late_at = self.recovered_at = -inf
        self.recovery_seconds = RECOVERY_SECONDS
        self.others_delays: dict[bool, tuple[float, float]] = {}
        """The time and value of the last `others_delay`, by whether it included the broker's neighbours."""

    def late_checks(self, now: float) -> list[_LateCheck]:
        return [check for check in self.checks if check is not None and now - check.at <= HISTORY_SECONDS]


class SlowBrokerDetector:
    """Call `observe` with new metadata, and `check` after each own report."""

    def __init__(self) -> None:
        self.slow: dict[int, SlowBroker] = {}
        self._image = MetadataImage("")
        self._reports: dict[int, tuple[float, DelayReport]] = {}
        self._histories: defaultdict[int, _History] = defaultdict(_History)
        self._peak = exemptions.PeakTraffic()
        self._starting: set[int] = set()
        """The brokers that have not caught up since they started."""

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
        no_longer_demoted = before.demoted - image.demoted
        if restarted or no_longer_demoted:
            for history in self._histories.values():
                history.checks.clear()
            self._starting |= restarted
        for broker in self.slow.keys() - (image.brokers.keys() - restarted - no_longer_demoted):
            self._clear(broker, now)
        for broker in image.demoted - before.demoted:
            if cause := image.brokers[broker].slow:
                self._name(broker, SlowBroker(cause), now)

    def check(self, now: float) -> None:
        """Update `slow` from the latest reports."""
        image = self._image
        reports = {
            broker: report
            for broker, (received_at, report) in self._reports.items()
            if broker in image.brokers and now - received_at <= WINDOW_SECONDS
        }
        self._peak.add(reports)
        if self._starting - image.fenced - image.avoided:
            self._starting &= exemptions.catching_up(image)
        judged = reports.keys() - image.avoided - self._starting
        for broker in sorted(judged | self.slow.keys()):
            with_all, with_other_hosts = self._comparisons(broker, reports, now)
            if broker in self.slow:
                self._check_recovery(broker, [it for it in (with_all, with_other_hosts) if it is not None], now)
            if broker in judged and now - self._reports[broker][0] <= FRESH_SECONDS:
                self._check_delay(broker, with_all, with_other_hosts, now)

    def delay_moved_to(self, now: float) -> int | None:
        """Return the broker that has become late in place of the demoted one, even if its new load explains that."""
        if not self._image.auto_demoted:
            return None
        for broker in sorted(self._histories.keys() - self._image.avoided):
            if sum(check.is_alone for check in self._histories[broker].late_checks(now)) >= LATE_CHECKS:
                return broker
        return None

    def _comparisons(
        self, broker: int, reports: Mapping[int, DelayReport], now: float
    ) -> tuple[DelayComparison | None, DelayComparison | None]:
        """Compare the broker with all the others and, if it shares its host, with those on other hosts."""
        image = self._image
        # An automatically demoted broker is included: another is late in its place only if it is much slower than it.
        others = reports.keys() - image.fenced - (image.avoided - image.auto_demoted) - {broker}
        if broker not in reports or len(others) < MIN_OTHERS:
            return None, None

        def compare(compared: Set[int]) -> DelayComparison:
            others_delays, has_all = self._histories[broker].others_delays, compared == others
            measured_at, earlier = others_delays.get(has_all, (-inf, None))
            chosen = {each: reports[each] for each in (broker, *compared)}
            comparison = DelayComparison(broker, chosen, earlier if now - measured_at <= HISTORY_SECONDS else None)
            if comparison.others_delay is not None:
                others_delays[has_all] = now, comparison.others_delay
            return comparison

        elsewhere = _on_other_hosts(image, broker, others)
        return compare(others), compare(elsewhere) if elsewhere else None

    def _check_delay(
        self, broker: int, with_all: DelayComparison | None, with_other_hosts: DelayComparison | None, now: float
    ) -> None:
        if with_all is None or with_all.delay is None:
            return
        history, check = self._histories[broker], None
        late = next((it for it in (with_all, with_other_hosts) if it is not None and it.is_late()), None)
        if late is not None and not exemptions.is_moving_replicas(self._image, broker):
            check = _LateCheck(now, late.cause(), late is with_all, exemptions.is_overloaded(late, self._peak))
        history.checks.append(check)
        counted = [it for it in history.late_checks(now) if not it.is_overloaded]
        if len(counted) >= LATE_CHECKS:
            is_alone = sum(it.is_alone for it in counted) >= LATE_CHECKS
            cause = self.slow[broker].cause if broker in self.slow else mode(it.cause for it in counted)
            self._name(broker, SlowBroker(cause, is_alone), now)

    def _check_recovery(self, broker: int, comparisons: list[DelayComparison], now: float) -> None:
        history = self._histories[broker]
        # Only a mark needs the longer time, because its end moves roles back.
        seconds = history.recovery_seconds if broker in self._image.auto_demoted else RECOVERY_SECONDS
        if not all(comparison.has_recovered() for comparison in comparisons):
            history.late_at = now
        elif now - history.late_at >= seconds - WINDOW_SECONDS:  # the first good window counts too
            self._clear(broker, now)

    def _name(self, broker: int, slow: SlowBroker, now: float) -> None:
        history = self._histories[broker]
        if broker not in self.slow:
            is_repeated = now - history.recovered_at < MAX_RECOVERY_SECONDS
            doubled = min(2 * history.recovery_seconds, MAX_RECOVERY_SECONDS)
            history.recovery_seconds, history.late_at = doubled if is_repeated else RECOVERY_SECONDS, now
        self.slow[broker] = slow

    def _clear(self, broker: int, now: float) -> None:
        del self.slow[broker]
        self._histories[broker].recovered_at = now
        self._histories[broker].checks.clear()


def _on_other_hosts(image: MetadataImage, broker: int, others: Set[int]) -> set[int]:
    """Return `others` without the broker's neighbours, or nothing if it has none or too few other hosts remain.

    Neighbours share the host of their peer address, or else a rack: containers on one machine have different addresses.
    """
    states = [image.brokers[each] for each in (broker, *others)]
    hosts: Racks = {it.broker_id: it.endpoints["peer"].host for it in states if "peer" in it.endpoints}
    for places in (hosts, {it.broker_id: it.rack for it in states}):
        elsewhere = {other for other in others if rack_of(places, other) != rack_of(places, broker)}
        if elsewhere != others and len(count_by_rack(places, elsewhere)) >= MIN_OTHERS:
            return elsewhere
    return set()
