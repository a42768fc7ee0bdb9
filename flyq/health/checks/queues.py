"""Checks of queues and dead letters. `groups.lag` reports the queues that are late."""

from __future__ import annotations

from collections.abc import Iterator

from flyq.health import codes
from flyq.health.codes import ERROR, WARNING
from flyq.health.facts import Facts
from flyq.health.finding import Finding, Subject, group_subject
from flyq.model.dead_letters import describe_waiting
from flyq.model.reports.group_lag import QUEUE_LIMIT_TEXT
from flyq.model.reports.retention_notice import retention_notice


def limits(facts: Facts) -> Iterator[Finding]:
    """Report the queues that deliver no new jobs, because too many are unfinished."""
    advice = "if most jobs are retrying, see the workers' logs; if most are running, add partitions"
    for group in sorted(group for group, it in facts.reported_lags.items() if it.jobs is not None and it.jobs.at_limit):
        yield Finding(codes.QUEUE_LIMIT, group_subject(group, is_queue=True), QUEUE_LIMIT_TEXT, advice)


def dead_letters(facts: Facts) -> Iterator[Finding]:
    """Report the topics in which dead letters wait."""
    for letters in facts.dead_letters:
        if letters.waiting:
            advice = f"see flyq dead-letters list {letters.topic}; fix the cause, then replay or discard them"
            yield Finding(codes.DEAD_LETTERS, Subject("dead-letters", letters.topic), describe_waiting(letters), advice)


def retention(facts: Facts) -> Iterator[Finding]:
    """Report dead letters and jobs that retention will remove, as an error if it can do so already."""
    for letters in facts.dead_letters:
        subject, fix = Subject("dead-letters", letters.topic), "replay or discard it"
        yield from _expiring(codes.DEAD_LETTERS_EXPIRING, subject, "dead letter", letters.retention_ratio, fix)
    for group in sorted(group for group, total in facts.reported_lags.items() if total.jobs is not None):
        subject, ratio = group_subject(group, is_queue=True), facts.reported_lags[group].unscheduled_ratio
        yield from _expiring(codes.JOBS_EXPIRING, subject, "unfinished job", ratio, "check the workers")


def _expiring(code: str, subject: Subject, record: str, ratio: float, fix: str) -> Iterator[Finding]:
    if notice := retention_notice(record, ratio):
        advice = f"{fix}, or raise retention.ms and retention.bytes with flyq admin topics alter"
        yield Finding(code, subject, notice, advice, ERROR if ratio >= 1 else WARNING)
