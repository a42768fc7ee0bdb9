"""The health report names a wrong clock, instead of the groups that it makes look late."""

from __future__ import annotations

from typing import Any

from flyq.gateway.rest.clocks import blame_clocks
from flyq.model.reports.clock_skew import ClockSkew, clock_skews

NOW = 1_800_000_000_000


def group(name: str, seconds: float, *, late: bool = True) -> dict[str, Any]:
    return {"group": name, "path": name, "lag_seconds": seconds, "late": late, "partitions": 1}


def test_the_broker_that_differs_from_most_is_named() -> None:
    assert clock_skews({1: NOW + 600_000, 2: NOW, 3: NOW}, 5) == [ClockSkew(1, 2, 600_000)]
    [skew] = clock_skews({1: NOW, 2: NOW - 5_000, 3: NOW}, 5)
    assert skew.observation == "its clock is 5.0 s behind that of broker 1"


def test_a_slow_response_or_an_unknown_time_is_no_skew() -> None:
    assert clock_skews({1: NOW, 2: NOW + 3_900, 3: -1}, 3_000) == []
    assert clock_skews({}, 0) == []


def test_a_clock_is_only_a_notice_unless_it_explains_a_problem() -> None:
    groups = [group("on time", 601, late=False), group("stuck", 7_200)]
    notice = "broker 3", "clock", "its clock is 10 m 0 s ahead of that of broker 1"
    assert blame_clocks(groups, [ClockSkew(3, 1, 600_000)]) == (groups, [], [notice])
    assert blame_clocks([group("g", 601)], [ClockSkew(3, 1, -600_000)]).problems == []


def test_a_clock_replaces_only_the_problems_that_it_explains() -> None:
    groups, [problem], notices = blame_clocks([group("g", 601), group("stuck", 7_200)], [ClockSkew(3, 1, 600_000)])
    assert [row["late"] for row in groups] == [False, True] and notices == []
    assert problem[:2] == ("broker 3", "clock") and problem[2].endswith("can explain the lag of group g")
