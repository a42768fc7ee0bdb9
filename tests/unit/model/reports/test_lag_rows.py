"""Totals over the leaders' sums, some of which are missing, incomplete or without statuses."""

import pytest

from flyq.model.messages.history import GroupTrend
from flyq.model.reports.lag_rows import LagTotal
from flyq.model.reports.lag_rules import LATE, ON_TIME


def total(*parts):
    found = LagTotal()
    for lag_ms, status in parts:
        found.add_trend(GroupTrend(b"g", 1, int(lag_ms != 0), lag_ms, statuses={"t": status} if status else {}))
    found.expect(2, 0)
    return found


@pytest.mark.parametrize(
    ("ages", "exact", "least"), [((0, 0), 0, 0), ((0, -1), None, None), ((-1, 2_000), None, 2), ((2_000,), None, None)]
)
def test_an_unknown_age_is_never_zero(ages, exact, least):
    found = total(*((age, "") for age in ages))
    assert (found.seconds, found.least_seconds) == (exact, least)


@pytest.mark.parametrize(
    ("other", "late", "possibly_late"),
    [
        ([(400_000, "on-time")], False, False), ([(400_000, "replaced")], False, False), ([(0, "")], False, False),
        ([(400_000, "late")], True, True), ([(400_000, "")], True, True), ([(-1, "unknown")], False, True),
        ([(-1, "")], False, True), ([], False, True),
    ],
)  # fmt: skip
def test_one_leader_cannot_hide_the_lag_on_another(other, late, possibly_late):
    found = total(*other, (400_000, "on-time"))
    assert (found.late, found.is_late_in("t", 400)) == (late, possibly_late)


@pytest.mark.parametrize("statuses", [(ON_TIME, LATE), (LATE, ON_TIME)])
def test_one_late_partition_makes_its_group_late(statuses):
    found = LagTotal()
    for status in statuses:
        found.add_status("orders", status)
    assert found.late
