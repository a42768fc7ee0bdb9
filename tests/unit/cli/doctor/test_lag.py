"""The advice of `flyq doctor` for a late group depends on who reads its late partitions."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from flyq.cli.doctor.collector import _record_readers
from flyq.health.facts import Facts
from flyq.model.messages.history import GroupPartitionReport, GroupTrend, JobCounts
from flyq.model.messages.offset import GroupListing
from flyq.model.reports.lag_rows import PartitionLag
from tests.support.cli.doctor import findings, group_lag


def late(partition: int, group: bytes = b"g", seconds: float | None = 900.0) -> PartitionLag:
    return PartitionLag(group, "t", partition, 5, 1_000, seconds)


@pytest.mark.parametrize(
    ("owners", "partitions", "advice"),
    [
        ({"t-0": b"a", "t-1": b"a"}, [0], "stuck or too slow"),
        ({"t-0": b"a", "t-1": b"b"}, [0, 1], "stuck or too slow"),
        ({"t-0": b"a", "t-1": b"a"}, [0, 1], "add consumers"),
        ({"t-1": b"a"}, [0], "add consumers"),
    ],
)
def test_a_running_group_needs_consumers_only_if_a_late_partition_lacks_its_own(
    owners: dict[str, bytes], partitions: list[int], advice: str
) -> None:
    lagging = [*map(late, partitions), late(2, seconds=1.0)]
    facts = Facts(groups=[GroupListing(b"g", members=2, partitions=3)], lagging=lagging, owners={b"g": owners})
    [finding] = group_lag(facts)
    assert advice in finding.advice and "delete" not in finding.advice
    assert ("consumers" in finding.advice) == (advice == "add consumers")


@pytest.mark.parametrize(
    ("statuses", "has_committed", "advice"),
    [({"t": "late"}, True, "stuck or too slow"), ({"t": "late"}, False, "delete"), ({}, True, "delete")],
)
def test_a_group_can_read_without_members(statuses: dict[str, str], has_committed: bool, advice: str) -> None:
    facts = Facts(lagging=[late(0)], consumer_groups=[GroupTrend(b"g", 1, 1_000, 900_000, statuses=statuses)])
    facts.recently_committed = {b"g"} if has_committed else set()
    [finding] = group_lag(facts)
    assert advice in finding.advice


def test_different_advice_names_its_groups() -> None:
    facts = Facts(
        groups=[GroupListing(b"g", members=1, partitions=1)],
        lagging=[late(0, b"abandoned"), late(0)],
        owners={b"g": {"t-0": b"a"}},
    )
    [finding] = group_lag(facts)
    first, second = finding.advice.split(". For abandoned: ")
    assert first.startswith("For g: ") and "delete" not in first and "delete" in second


@pytest.mark.parametrize(
    ("lag_ms", "statuses", "expected"),
    [(900_000, {}, ["g is more than 5 minutes behind (15 m 0 s)"]), (1_000, {}, []), (900_000, {"t": "used-once"}, [])],
)
def test_leaders_judge_the_lag_in_a_topic_that_may_not_be_read(
    lag_ms: int, statuses: dict[str, str], expected: list[str]
) -> None:
    facts = Facts(
        groups=[GroupListing(b"g", partitions=1)],
        lagging=[late(0, seconds=None)],
        consumer_groups=[GroupTrend(b"g", 1, 1_000, lag_ms, statuses=statuses)],
        unreadable_topics={"t"},
    )
    assert [finding.seen for finding in group_lag(facts)] == expected


@pytest.mark.parametrize(("age_seconds", "seen"), [(900.0, "in readable-0"), (1.0, "more than 5 minutes")])
def test_only_a_warning_about_a_readable_topic_replaces_that_of_the_leaders(age_seconds: float, seen: str) -> None:
    facts = Facts(
        groups=[GroupListing(b"g", partitions=2)],
        lagging=[late(0, seconds=None), PartitionLag(b"g", "readable", 0, 5, 1, age_seconds)],
        group_partitions=[GroupPartitionReport(b"g", "readable", 0, wait_seconds=900.0)],
        consumer_groups=[GroupTrend(b"g", 2, 1_001, 900_000)],
        unreadable_topics={"t"},
    )
    [finding] = group_lag(facts)
    assert finding.is_problem and seen in finding.seen


@pytest.mark.parametrize(
    ("age_ms", "initial", "is_recent"), [(5, False, True), (5, True, False), (90_000, False, False)]
)
def test_the_readers_of_a_group_are_recorded(age_ms: int, initial: bool, is_recent: bool) -> None:
    facts = Facts(now_ms=1_000_000)
    member = SimpleNamespace(member=b"a", assigned=[(7, 1), (8, 0)])
    commit = SimpleNamespace(time_ms=facts.now_ms - age_ms, initial=initial)
    group: Any = SimpleNamespace(group=b"g", members=[member], offsets=[commit])
    _record_readers(facts, group, {7: "t"})
    assert (facts.owners, b"g" in facts.recently_committed) == ({b"g": {"t-1": b"a"}}, is_recent)


def test_a_group_without_members_needs_consumers_if_several_partitions_are_late() -> None:
    trend = GroupTrend(b"g", 2, 2_000, 900_000, statuses={"t": "late"})
    [finding] = group_lag(Facts(lagging=[late(0), late(1)], consumer_groups=[trend], recently_committed={b"g"}))
    assert "start consumers" in finding.advice


@pytest.mark.parametrize(
    ("offsets", "jobs", "lag_ms", "fails"),
    [
        pytest.param(1, None, 900_000, True, id="late"),
        pytest.param(0, None, 900_000, False, id="never commits"),
        pytest.param(1, JobCounts(), 900_000, False, id="a queue"),
        pytest.param(1, None, 1_000, False, id="a record that is dated ahead"),
    ],
)
def test_a_login_that_may_not_read_fails_for_the_same_groups_as_others(
    offsets: int, jobs: JobCounts | None, lag_ms: int, fails: bool
) -> None:
    facts = Facts(
        groups=[GroupListing(b"g", partitions=offsets)],
        lagging=[PartitionLag(b"g", "t", 0, 5, 1_000, None, jobs)],
        consumer_groups=[GroupTrend(b"g", 1, 1_000, lag_ms, jobs=jobs, statuses={"t": "late"})],
        unreadable_topics={"t"},
    )
    assert any(it.is_problem and it.code == "consumer-lag" for it in findings(facts)) == fails
