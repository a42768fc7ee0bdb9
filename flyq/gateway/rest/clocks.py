"""What the health report says about brokers whose clocks differ. No I/O."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

from flyq.model.reasons import CLOCK
from flyq.model.reports.clock_skew import ClockSkew
from flyq.model.reports.group_lag import is_lagging
from flyq.model.reports.limits import abbreviate


class ClockFindings(NamedTuple):
    """The rows of the groups, and the subject, code and text of each problem and notice."""

    groups: list[dict[str, Any]]
    problems: list[tuple[str, str, str]]
    notices: list[tuple[str, str, str]]


def blame_clocks(groups: list[dict[str, Any]], skews: Sequence[ClockSkew]) -> ClockFindings:
    """Name each wrong clock in a notice, or in a problem if it can explain why groups are late.

    A broker measures lag with its own clock. The problem replaces those of the groups, so `healthy` does not change.
    """
    notices = {skew: (f"broker {skew.broker}", CLOCK, skew.observation) for skew in skews}
    fastest = max(skews, key=lambda skew: skew.ahead_ms, default=None)
    if fastest is None or not (explained := {row["path"]: row["group"] for row in groups if _explains(fastest, row)}):
        return ClockFindings(groups, [], list(notices.values()))
    subject, code, text = notices.pop(fastest)
    text += f", which can explain the lag of group {abbreviate(sorted(explained.values()))}"
    rows = [row | {"late": False} if row["path"] in explained else row for row in groups]
    return ClockFindings(rows, [(subject, code, text)], list(notices.values()))


def _explains(skew: ClockSkew, group: dict[str, Any]) -> bool:
    seconds = group["lag_seconds"] or 0
    is_problem = group["late"] and group["partitions"]
    return bool(is_problem) and is_lagging(seconds) and not is_lagging(seconds - skew.ahead_ms / 1000)
