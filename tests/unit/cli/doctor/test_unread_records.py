"""Of the findings about unread records, only a loss or a stuck consumer changes the exit code."""

from __future__ import annotations

from flyq.health.checks import unread_records
from flyq.health.codes import ERROR, INFO, WARNING
from flyq.health.facts import Facts
from flyq.model.messages.history import GroupPartitionReport
from flyq.model.messages.offset import GroupListing
from flyq.model.reports.lag_rows import PartitionLag
from tests.support.cli.doctor import group_lag


def test_only_an_urgent_loss_is_an_error() -> None:
    kinds = [{"missed": 3, "urgent": True}, {"missed": 3}, {"deleted_offsets": 3}, {"retention_ratio": 1.5}, {"lag": 3}]
    reports = [GroupPartitionReport(b"%d" % n, "t", 0, **fields) for n, fields in enumerate(kinds)]
    assert [(it.severity, it.code) for it in unread_records.retention(Facts(group_partitions=reports))] == [
        (ERROR, "records-missed"), (INFO, "records-missed"), (INFO, "records-missed"), (INFO, "records-expiring"),
    ]  # fmt: skip


def test_lag_without_a_commit_is_a_warning_only_if_the_group_commits_elsewhere() -> None:
    for offsets, lag, severity in ((1, 900, WARNING), (0, 900, INFO), (1, None, INFO)):
        facts = Facts(
            groups=[GroupListing(b"g", "stable", 1, offsets)], lagging=[PartitionLag(b"g", "t", 1, -1, lag, lag)]
        )
        assert [it.severity for it in (*group_lag(facts), *unread_records.without_commit(facts))] == [severity]
