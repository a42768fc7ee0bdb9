"""What the health report says about brokers whose clocks differ. No I/O."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

from flyq.gateway.rest.groups import LagsByLeader, group_path
from flyq.health.checks.clocks import ClockSkew
from flyq.health.codes import CLOCK
from flyq.model.messages.history import GroupTrend
from flyq.model.reports.group_lag import is_lagging
from flyq.model.reports.lag_rows import LagTotal
from flyq.model.reports.limits import abbreviate

_TOLERANCE_MS = 10_000
"""For the inexact measurement of the skew, and for the clocks of producers."""


class ClockFindings(NamedTuple):
    """The rows of the groups, and the subject, code and text of each problem and notice."""

    groups: list[dict[str, Any]]
    problems: list[tuple[str, str, str]]
    notices: list[tuple[str, str, str]]


def blame_clocks(groups: list[dict[str, Any]], by_leader: LagsByLeader, skews: Sequence[ClockSkew]) -> ClockFindings:
    """Name each wrong clock in a notice, or in a problem if it can explain why groups are late.

    A broker measures lag with its own clock. The problem replaces those of the groups, so `healthy` does not change.
    """
    # Without a majority, it is unknown which clock is wrong.
    explaining = _explaining_brokers(by_leader, skews) if 0 < 2 * len(skews) < len(by_leader) else {}
    explained = {row["path"]: row["group"] for row in groups if row["path"] in explaining and row["partitions"]}
    rows = [row | {"late": False} if row["path"] in explained else row for row in groups]
    found = ClockFindings(rows, [], [])
    for skew in skews:
        subject = f"broker {skew.broker}"
        if names := sorted(name for path, name in explained.items() if skew.broker in explaining[path]):
            text = f"{skew.observation}, which can explain the lag of group {abbreviate(names)}"
            found.problems.append((subject, CLOCK, text))
        else:
            found.notices.append((subject, CLOCK, skew.observation))
    return found


def _explaining_brokers(by_leader: LagsByLeader, skews: Sequence[ClockSkew]) -> dict[str, set[int]]:
    """Return the leaders on which each group is late, by its path, provided that their clocks explain all of that."""
    ahead_ms = {skew.broker: skew.ahead_ms for skew in skews}
    explaining: dict[str, set[int]] = {}
    really_late = set()
    for broker, parts in by_leader.items():
        for part in filter(_is_late, parts):
            if _explains(ahead_ms.get(broker, 0), part.lag_ms):
                explaining.setdefault(group_path(part.group), set()).add(broker)
            else:
                really_late.add(group_path(part.group))
    return {path: brokers for path, brokers in explaining.items() if path not in really_late}


def _is_late(part: GroupTrend) -> bool:
    total = LagTotal()
    total.add_trend(part)
    return total.late


def _explains(ahead_ms: int, lag_ms: int) -> bool:
    """A lag below the skew was not inflated by it: the record's timestamp comes from a clock that is also ahead."""
    corrected_ms = lag_ms - ahead_ms
    return is_lagging(lag_ms / 1000) and corrected_ms >= -_TOLERANCE_MS and not is_lagging(corrected_ms / 1000)
