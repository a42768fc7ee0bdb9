"""Compares the clocks of brokers with each other, for the dashboard. No I/O."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from flyq.model.units import short_seconds

CLOCK_SKEW_WARNING_MS = 1_000


class ClockSkew(NamedTuple):
    """The clock of `broker` is `ahead_ms` ahead of that of the broker `reference`."""

    broker: int
    reference: int
    ahead_ms: int

    @property
    def observation(self) -> str:
        direction = "ahead of" if self.ahead_ms > 0 else "behind"
        return f"its clock is {short_seconds(abs(self.ahead_ms) / 1000)} {direction} that of broker {self.reference}"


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
