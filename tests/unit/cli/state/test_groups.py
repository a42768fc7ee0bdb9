"""The displayed lag, members and assignments of a group."""

from __future__ import annotations

import pytest

from flyq.cli.common.output import short_seconds
from flyq.cli.state.groups import assigned_text, describe_group, ranges
from flyq.client.admin.lag import split_requests
from flyq.client.consumer.lag import OffsetLag
from flyq.model.errors import BrokerUnreachable, NotAuthorized
from flyq.model.messages.history import DescribeHistoryResponse, GroupPartitionReport
from flyq.model.messages.offset import CommittedPartition, GroupInfo, MemberInfo
from flyq.model.reports.group_lag import lag_seconds
from flyq.model.reports.group_reports import GroupReports

NAMES = {5: "orders", 6: "events"}


def info(**fields: object) -> GroupInfo:
    member = MemberInfo(b"\x01", 3, "app", "127.0.0.1:1", None, ["orders"], [(5, 1), (9, 0)])
    offsets = [CommittedPartition(topic_id=5, partition=0, offset=4, metadata=b"\xff"), CommittedPartition(topic_id=9)]
    return GroupInfo(group=b"g\n", state="stable", coordinator=2, members=[member], offsets=offsets, **fields)  # type: ignore[arg-type]


def test_lag_and_owners() -> None:
    found = {
        (5, 0, 4): OffsetLag(0, 10, 6, 9_000),
        (5, 1, 0): OffsetLag(0, 3, 3),
    }
    document = describe_group(info(), NAMES, found, GroupReports(), 10_500)
    assert (document["group"], document["lag_records"], document["lag_seconds"]) == ("g\\x0a", 6, 1.5)
    assert document["unknown_partitions"] == 1
    reported = DescribeHistoryResponse(1, group_partitions=[GroupPartitionReport(b"g\n", "orders", 1, 2, 1.0)])
    known = describe_group(info(), NAMES, found, GroupReports([reported]), 10_500)
    assert (known["lag_records"], known["lag_seconds"]) == (8, 1.5) and "unknown_partitions" not in known
    first, second = document["offsets"]
    assert (first["committed"], first["end"], first["metadata"], first["member"]) == (4, 10, "\\xff", None)
    assert (second["committed"], second["end"], second["lag_records"]) == (None, 3, None)
    assert (second["member"], second["client_id"]) == ("01", "app")
    [member] = document["members"]
    assert member["assigned"] == [{"topic": "#9", "partition": 0}, {"topic": "orders", "partition": 1}]


@pytest.mark.parametrize("response", [NotAuthorized("denied"), DescribeHistoryResponse(1)], ids=["denied", "old"])
def test_a_gap_and_an_empty_log_need_no_report(response: DescribeHistoryResponse | NotAuthorized) -> None:
    found = dict.fromkeys([(5, 0, 4), (5, 1, 0)], OffsetLag(10, 10, 0))
    document = describe_group(info(), NAMES, found, GroupReports([response]), 0)
    assert (document["lag_records"], document["offsets"][0]["deleted_offsets"]) == (0, 6)


def test_the_losses_of_successive_leaders_add_up() -> None:
    reports = [GroupPartitionReport(b"g\n", "orders", 0, missed=n, deleted_offsets=9) for n in (3, 4)]
    responses = [DescribeHistoryResponse(1, group_partitions=[report]) for report in reports]
    document = describe_group(info(), NAMES, {}, GroupReports(responses), 0)
    assert document["missed_records"] == 7 and "deleted_offsets" not in document


def test_an_unreachable_partition_is_shown_as_such() -> None:
    found = {(5, 0, 4): BrokerUnreachable("broker 3 is gone")}
    document = describe_group(info(), NAMES, found, GroupReports(), 0)
    assert (document["lag_records"], document["lag_seconds"]) == (None, None)
    assert document["offsets"][0]["committed"] == 4
    assert document["offsets"][0]["error"]["message"] == "broker 3 is gone"


def test_nothing_committed_is_no_lag() -> None:
    document = describe_group(GroupInfo(group=b"g", state="empty"), NAMES, {}, GroupReports(), 0)
    assert (document["lag_records"], document["lag_seconds"], document["coordinator"]) == (0, 0.0, None)


@pytest.mark.parametrize(
    ("standing", "seconds"),
    [
        (OffsetLag(0, 5, 0), 0.0), (OffsetLag(0, 5, 2), None), (OffsetLag(0, 5, 2, 400), 0.6),
        (OffsetLag(0, 5, 2, 4_000), 0.0),
    ],
)  # fmt: skip
def test_lag_in_seconds(standing: OffsetLag, seconds: float | None) -> None:
    assert lag_seconds(standing.lag, standing.next_timestamp_ms, 1_000) == seconds


def test_a_position_is_requested_once() -> None:
    first, other_topic, later = (1, 0, 5), (2, 0, 0), (1, 0, 7)
    assert split_requests([first, other_topic, first, later, other_topic]) == [[first, other_topic], [later]]
    assert split_requests([]) == []


def test_assignments_are_short() -> None:
    assert ranges([0, 1, 2, 5, 7, 8]) == "0-2,5,7-8"
    assert ranges([]) == "-"
    parts = [{"topic": "a", "partition": n} for n in (0, 1, 3)] + [{"topic": "b", "partition": 0}]
    assert assigned_text(parts) == "a 0-1,3; b 0"
    assert assigned_text([]) == "-"


@pytest.mark.parametrize(
    ("seconds", "shown"),
    [
        (0, "0 s"), (0.04, "0.0 s"), (0.25, "0.2 s"), (9.94, "9.9 s"), (12.4, "12 s"), (59.6, "1 m 0 s"),
        (250, "4 m 10 s"), (7_500, "2 h 5 m"), (86_400 * 3 + 4 * 3600, "3 d 4 h"),
    ],
)  # fmt: skip
def test_durations(seconds: float, shown: str) -> None:
    assert short_seconds(seconds) == shown
