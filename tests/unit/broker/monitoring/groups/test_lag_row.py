"""The status of a group's lag in one partition, and when it needs a report."""

import pytest

from flyq.broker.monitoring.groups.lag_row import Lag, QueueLag
from flyq.model.messages.history import JobCounts
from flyq.model.reports.lag_rules import CATCHING_UP, LATE, ON_TIME, Usage, record_wait

SHORT, LONG = 10.0, 1_000.0
QUEUE = QueueLag(JobCounts(), 0, None, 0.0, None)


def row(age_seconds=SHORT, **fields):
    return Lag(b"g", "orders", 0, 5, age_seconds, **fields)


@pytest.mark.parametrize(
    ("age", "least", "most", "wait"),
    [(50, 10, None, 50), (50, 10, 90, 50), (50, 10, 20, 20), (0, 10, 20, 10), (None, 10, 20, None)],
)
def test_a_record_s_wait_is_its_age_within_the_bounds_of_its_time_in_the_log(age, least, most, wait):
    assert record_wait(age, least, most) == wait


@pytest.mark.parametrize(("wait_seconds", "status"), [(SHORT, ON_TIME), (LONG, CATCHING_UP)])
def test_a_gaining_group_is_catching_up_only_if_it_would_be_late(wait_seconds, status):
    assert row(usage=Usage.RUNNING, is_gaining=True, wait_seconds=wait_seconds).status == status


@pytest.mark.parametrize(("may_restart", "status"), [(True, LATE), (False, Usage.USED_ONCE)])
def test_a_group_that_may_restart_is_judged_as_a_stopped_service(may_restart, status):
    assert row(LONG, usage=Usage.USED_ONCE, may_restart=may_restart, wait_seconds=LONG).status == status


@pytest.mark.parametrize(
    ("lag", "hidden"),
    [
        (row(SHORT, stored_seconds=LONG), LONG),
        (row(LONG, stored_seconds=LONG), 0),
        (row(SHORT, stored_seconds=SHORT), 0),
        (row(SHORT, stored_seconds=LONG, wait_seconds=SHORT, queue=QUEUE), 0),
    ],
    ids=["dated ahead", "visibly late", "on time", "delayed job"],
)
def test_a_wait_is_reported_only_if_the_timestamp_hides_it(lag, hidden):
    assert lag.hidden_wait_seconds == hidden
    assert (lag.report() is not None) == bool(hidden)


def test_a_partition_without_an_offset_reports_its_whole_lag():
    report = row(uncommitted=(2, 7)).report()
    assert (report.lag, report.lag_seconds, report.start, report.end) == (5, SHORT, 2, 7)
