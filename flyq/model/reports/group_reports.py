"""Combines what only brokers know about consumer groups: lag without a commit, and the effects of retention."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from msgspec.structs import replace

from flyq.model.errors import FlyqError
from flyq.model.messages.history import DescribeHistoryResponse, GroupPartitionReport
from flyq.model.messages.offset import GroupInfo
from flyq.model.reports.limits import abbreviate
from flyq.model.reports.retention_notice import NOTICE_RATIO


def uncommitted_partitions(info: GroupInfo, *, of_queues: bool = False) -> list[tuple[int, int]]:
    """Return (topic id, partition) for a consumer group's assigned partitions that have no committed offset.

    With `of_queues`, also return those that a queue's workers have not started to read.
    """
    if not info.members or (info.share and not of_queues):
        return []
    assigned = {key for member in info.members for key in member.assigned}
    return sorted(assigned.difference((entry.topic_id, entry.partition) for entry in info.offsets))


def unknown_field(partitions: int) -> dict[str, int]:
    """Return the JSON field that marks a total lag as a minimum, because it omits partitions without a commit.

    The total stays a number: a healthy group at "latest" never commits in an idle partition.
    """
    return {"unknown_partitions": partitions} if partitions > 0 else {}


def minimum_notices(rows: Iterable[Mapping[str, Any]]) -> list[str]:
    """Return the line, if any, that names a table's groups whose lag is only a minimum."""
    names = [row["group"] for row in rows if "unknown_partitions" in row]
    return (
        [f"the lag of {abbreviate(names)} is a minimum: it is unknown in a partition without a commit"] if names else []
    )


class GroupReports:
    """The reports of all brokers, by group, topic and partition. `complete` is false if a broker gave none."""

    def __init__(self, responses: Iterable[DescribeHistoryResponse | FlyqError] = (), *, complete: bool = True) -> None:
        self.by_group: dict[bytes, dict[tuple[str, int], GroupPartitionReport]] = {}
        self.complete = complete
        self.stopped: set[bytes] = set()
        for response in responses:
            if isinstance(response, FlyqError) or response.group_partitions is None:
                self.complete = False
                continue
            self.stopped.update(response.stopped_groups)
            for report in response.group_partitions:
                found, key = self.by_group.setdefault(report.group, {}), (report.topic, report.partition)
                found[key] = _merged(found[key], report) if key in found else report

    def get(self, group: bytes, topic: str, partition: int) -> GroupPartitionReport:
        """Return a partition's report. Without one, its lag is unknown and retention has caused nothing to report."""
        return self.by_group.get(group, {}).get((topic, partition)) or GroupPartitionReport(group, topic, partition)

    def of(self, group: bytes, topic: str | None = None) -> list[GroupPartitionReport]:
        """Return a group's reports, for one topic or all."""
        found = self.by_group.get(group)
        return [report for report in found.values() if topic in (None, report.topic)] if found else []


def _merged(first: GroupPartitionReport, second: GroupPartitionReport) -> GroupPartitionReport:
    """Each of a partition's successive leaders has counted different records."""
    return replace(
        second if first.lag is None else first,
        retention_ratio=max(first.retention_ratio, second.retention_ratio),
        missed=first.missed + second.missed,
        urgent=first.urgent or second.urgent,
        deleted_offsets=max(first.deleted_offsets, second.deleted_offsets),
        wait_seconds=max(first.wait_seconds, second.wait_seconds),
        notice=first.notice or second.notice,
    )


def retention_fields(*reports: GroupPartitionReport) -> dict[str, Any]:
    """Return the JSON fields about retention for some partitions of a group. Only those that need notice appear."""
    if not reports:
        return {}
    ratio = max(report.retention_ratio for report in reports)
    fields = {
        "missed_records": sum(report.missed for report in reports),
        "deleted_offsets": sum(report.deleted_offsets for report in reports if not report.missed),
        "retention_ratio": ratio if ratio > NOTICE_RATIO else 0,
    }
    return {name: value for name, value in fields.items() if value}
