"""The checks for records that a consumer group has not committed."""

from __future__ import annotations

from collections.abc import Iterator

from flyq.health import codes
from flyq.health.codes import ERROR, INFO, WARNING
from flyq.health.facts import Facts
from flyq.health.finding import Finding, Subject, group_subject
from flyq.model.messages.history import GroupPartitionReport
from flyq.model.names import group_text
from flyq.model.reports.group_lag import is_lagging
from flyq.model.reports.group_reports import retention_fields
from flyq.model.reports.lag_rules import PAUSED, is_election, partition_notices, stopped_notice
from flyq.model.reports.limits import abbreviate
from flyq.model.reports.retention_notice import group_notices

_RAISE = "raise retention.ms and retention.bytes with flyq admin topics alter"
_FINDINGS = {
    "missed_records": (codes.RECORDS_MISSED, f"{_RAISE}, and resend or restore the records; delete an unused group"),
    "deleted_offsets": (codes.RECORDS_MISSED, "check whether the group needed them; the audit log lists deletions"),
    "retention_ratio": (codes.RECORDS_EXPIRING, f"start or repair the consumers, or {_RAISE}"),
}


def _by_group(facts: Facts) -> dict[bytes, list[GroupPartitionReport]]:
    by_group: dict[bytes, list[GroupPartitionReport]] = {}
    for report in sorted(facts.group_partitions, key=lambda it: (it.group, it.topic, it.partition)):
        by_group.setdefault(report.group, []).append(report)
    return by_group


def retention(facts: Facts) -> Iterator[Finding]:
    """Report the groups that retention has overtaken, or soon will.

    A recent loss is a problem. So is a coming one in a paused partition, for which no lag is reported.
    """
    for group, reports in _by_group(facts).items():
        for field, notice in group_notices(retention_fields(*reports)).items():
            affected = [report for report in reports if field in retention_fields(report)]
            names = abbreviate([f"{report.topic}-{report.partition}" for report in affected])
            severity = ERROR if field == "missed_records" and any(report.urgent for report in affected) else INFO
            code, advice = _FINDINGS[field]
            if field == "retention_ratio" and any(report.notice == PAUSED for report in affected):
                severity, advice = WARNING, f"resume the group, or {_RAISE}"
            yield Finding(code, group_subject(group), f"{names}: {notice}", advice, severity)


def missed(facts: Facts) -> Iterator[Finding]:
    """Like `retention`, without the information."""
    return (finding for finding in retention(facts) if finding.is_problem)


def without_commit(facts: Facts) -> Iterator[Finding]:
    """Report assigned partitions without a commit whose lag is unknown, or whose group may never commit."""
    committing = {listing.group for listing in facts.groups if listing.partitions}
    found: dict[tuple[bytes, str], list[str]] = {}
    for it in facts.lagging:
        name = f"{it.topic}-{it.partition}"
        if it.committed < 0 and it.lag is None:
            found.setdefault((it.group, "the lag is unknown"), []).append(name)
        elif it.committed < 0 and it.group not in committing and is_lagging(it.seconds or 0):
            found.setdefault((it.group, "records are waiting"), []).append(f"{name} ({it.lag:,} records)")
    for (group, state), names in found.items():
        advice = "if the consumers should have committed, check their logs; flyq admin groups describe names them"
        observation = f"nothing is committed, and {state}: {abbreviate(names)}"
        yield Finding(codes.CONSUMER_LAG, group_subject(group), observation, advice, INFO)


def information(facts: Facts) -> Iterator[Finding]:
    """Report the groups that have stopped or leave records unread, where a broker cannot tell whether that is bad."""
    by_group, visible = _by_group(facts), {listing.group for listing in facts.groups}
    for group in facts.stopped_groups:
        if is_election(name := group_text(group)):  # reported as its topic, because the group may have expired
            yield Finding(codes.CONSUMER_LAG, Subject("topic", name), *stopped_notice(name), INFO)
        elif group in visible:
            yield Finding(codes.CONSUMER_LAG, group_subject(group), *stopped_notice(name), INFO)
    measured = {it.group for it in facts.lagging}
    for listing in sorted(facts.groups, key=lambda listing: not listing.members):
        if listing.partitions or listing.group not in measured:  # `without_commit` reports the others
            subject, total = group_subject(listing.group, is_queue=listing.share), facts.reported_lags[listing.group]
            for notice in (*partition_notices(by_group.get(listing.group, ())), *total.notices()):
                yield Finding(codes.CONSUMER_LAG, subject, *notice, INFO)
