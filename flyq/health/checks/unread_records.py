"""The `flyq doctor` checks for records that a consumer group has not committed. They do no I/O."""

from __future__ import annotations

from collections.abc import Iterator

from flyq.cli.doctor.collector import Facts
from flyq.health import codes
from flyq.health.finding import ERROR, INFO, Finding
from flyq.model.inputs.typed_names import id_text
from flyq.model.messages.history import GroupPartitionReport
from flyq.model.reports.group_lag import is_lagging
from flyq.model.reports.group_reports import retention_fields
from flyq.model.reports.lag_rules import MAX_NOTICES, is_election, partition_notices, stopped_notice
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
    """Report the groups that retention has overtaken, or soon will. Only a loss changes the exit code."""
    for group, reports in _by_group(facts).items():
        for field, notice in group_notices(retention_fields(*reports)).items():
            affected = [report for report in reports if field in retention_fields(report)]
            names = abbreviate([f"{report.topic}-{report.partition}" for report in affected])
            severity = ERROR if field == "missed_records" and any(report.urgent for report in affected) else INFO
            code, advice = _FINDINGS[field]
            yield Finding(severity, code, f"group {id_text(group)}", f"{names}: {notice}", advice)


def without_commit(facts: Facts) -> Iterator[Finding]:
    """Report assigned partitions without a commit whose lag is unknown, or whose group may never commit."""
    committing = {listing.group for listing in facts.groups if listing.partitions}
    found: dict[str, list[str]] = {}
    for it in facts.lagging:
        name = f"{id_text(it.group)} in {it.topic}-{it.partition}"
        if it.committed < 0 and it.lag is None:
            found.setdefault("the lag is unknown", []).append(name)
        elif it.committed < 0 and it.group not in committing and is_lagging(it.seconds or 0):
            found.setdefault("records are waiting", []).append(f"{name} ({it.lag:,} records)")
    for state, names in found.items():
        advice = "if the consumers should have committed, check their logs; flyq admin groups describe names them"
        observation = f"nothing is committed, and {state}: {abbreviate(names)}"
        yield Finding(INFO, codes.CONSUMER_LAG, "groups", observation, advice)


def information(facts: Facts) -> Iterator[Finding]:
    """Report the groups that have stopped or leave records unread, where a broker cannot tell whether that is bad."""
    by_group = _by_group(facts)
    reported, visible = facts.reported_lags(), {listing.group for listing in facts.groups}
    notices = [stopped_notice(id_text(it)) for it in facts.stopped_groups if it in visible or is_election(id_text(it))]
    for listing in sorted(facts.groups, key=lambda listing: not listing.members):
        if listing.partitions:  # `without_commit` reports the others
            subject = f"group {id_text(listing.group)}"
            found = *partition_notices(by_group.get(listing.group, ())), *reported[listing.group].notices()
            notices += [(subject, *notice) for notice in found]
    for notice in notices[:MAX_NOTICES]:
        yield Finding(INFO, codes.CONSUMER_LAG, *notice)
    if rest := [subject for subject, _, _ in notices[MAX_NOTICES:]]:
        advice = "see flyq admin groups list, and delete unused groups"
        yield Finding(
            INFO,
            codes.CONSUMER_LAG,
            f"{len(rest)} more",
            f"possibly unused, or with unread records: {abbreviate(rest)}",
            advice,
        )
