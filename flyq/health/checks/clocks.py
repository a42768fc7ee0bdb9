"""Compares the brokers' clocks with each other. A broker measures lag with its own."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from flyq.health import codes
from flyq.health.codes import ERROR, WARNING
from flyq.health.facts import ClockSkew, Facts
from flyq.health.finding import Finding, broker_subject
from flyq.model.messages.history import GroupTrend
from flyq.model.names import group_text
from flyq.model.reports.group_lag import is_lagging
from flyq.model.reports.lag_rows import LagTotal
from flyq.model.reports.limits import abbreviate

CLOCK_SKEW_WARNING_MS = 1_000
CLOCK_SKEW_ERROR_MS = 30_000
_TOLERANCE_MS = 10_000
"""For the inexact measurement of the skew, and for the clocks of producers."""


def clock_skews(wall_ms: Mapping[int, int], unsure_ms: float) -> list[ClockSkew]:
    """Return the brokers whose clocks differ from the median. Their times were read within `unsure_ms`."""
    known = sorted((time_ms, broker) for broker, time_ms in wall_ms.items() if time_ms >= 0)
    if not known:
        return []
    median_ms = known[(len(known) - 1) // 2][0]
    agreeing = {broker for time_ms, broker in known if abs(time_ms - median_ms) - unsure_ms <= CLOCK_SKEW_WARNING_MS}
    return sorted(
        ClockSkew(broker, min(agreeing), time_ms - median_ms) for time_ms, broker in known if broker not in agreeing
    )


def skew_severity(skew_ms: float) -> str:
    return ERROR if abs(skew_ms) > CLOCK_SKEW_ERROR_MS else WARNING


def skews(facts: Facts) -> Iterator[Finding]:
    """Name each wrong clock. One that can explain why groups are late counts as a problem in their place."""
    explained = explained_groups(facts)
    for skew in facts.skews:
        names = sorted(group_text(group) for group, brokers in explained.items() if skew.broker in brokers)
        effect = f", which can explain the lag of group {abbreviate(names)}" if names else ""
        subject, severity = broker_subject(skew.broker), skew_severity(skew.ahead_ms)
        yield Finding(codes.CLOCK, subject, skew.observation + effect, severity=severity, only_noted=not names)


def explained_groups(facts: Facts) -> dict[bytes, set[int]]:
    """Return the leaders on which each group is late, provided that their clocks explain all of that."""
    if not 0 < 2 * len(facts.skews) < len(facts.lags_by_leader):
        return {}  # without a majority, it is unknown which clock is wrong
    ahead_ms = {skew.broker: skew.ahead_ms for skew in facts.skews}
    explaining: dict[bytes, set[int]] = {}
    really_late = set()
    for broker, parts in facts.lags_by_leader.items():
        for part in filter(_is_late, parts):
            if _explains(ahead_ms.get(broker, 0), part.lag_ms):
                explaining.setdefault(part.group, set()).add(broker)
            else:
                really_late.add(part.group)
    committing = {listing.group for listing in facts.groups if listing.partitions}
    return {group: explaining[group] for group in (explaining.keys() & committing) - really_late}


def _is_late(part: GroupTrend) -> bool:
    total = LagTotal()
    total.add_trend(part)
    return total.late


def _explains(ahead_ms: int, lag_ms: int) -> bool:
    """A lag below the skew was not inflated by it: the record's timestamp comes from a clock that is also ahead."""
    corrected_ms = lag_ms - ahead_ms
    return is_lagging(lag_ms / 1000) and corrected_ms >= -_TOLERANCE_MS and not is_lagging(corrected_ms / 1000)
