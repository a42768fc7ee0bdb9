"""Shortens the table of `flyq doctor`: many findings of one kind share a row."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from msgspec.structs import replace

from flyq.health import codes
from flyq.health.finding import Finding, Subject
from flyq.model.reports.lag_rules import MAX_NOTICES
from flyq.model.reports.limits import abbreviate
from flyq.model.units import counted

MAX_TRANSACTIONS = 5
"""For each problem, this many of the oldest transactions get a row of their own."""


def folded(findings: Iterable[Finding]) -> Iterator[Finding]:
    """Return the rows for some findings, in the order of the first finding of each kind."""
    kinds: dict[tuple[str, str, str], list[Finding]] = {}
    for finding in findings:
        kinds.setdefault((finding.severity, finding.code, finding.kind), []).append(finding)
    for (severity, code, kind), similar in kinds.items():
        if kind == "partition":
            yield _partitions(similar)
        elif kind == "transaction":
            yield from _transactions(similar)
        elif (severity, code, kind) == (codes.WARNING, codes.CONSUMER_LAG, "group"):
            yield _late_groups(similar)
        elif (severity, code) == (codes.INFO, codes.CONSUMER_LAG):
            yield from _notices(similar)
        else:
            yield from similar


def _partitions(findings: Sequence[Finding]) -> Finding:
    observation = f"{abbreviate([finding.what for finding in findings])}: {findings[0].seen}"
    return replace(findings[0], subject=counted(len(findings), "partition"), seen=observation)


def _transactions(findings: Sequence[Finding]) -> Iterator[Finding]:
    yield from findings[:MAX_TRANSACTIONS]
    if rest := findings[MAX_TRANSACTIONS:]:
        subject, advice = f"{len(rest)} more transactions", "run flyq admin transactions list"
        yield replace(rest[0], subject=subject, seen="the same problem", advice=advice)


def _late_groups(findings: Sequence[Finding]) -> Finding:
    observations = []
    by_advice: dict[str, list[str]] = {}
    for finding in findings:
        assert isinstance(finding.subject, Subject)
        observations.append(f"{finding.subject.name} is {finding.seen}")
        by_advice.setdefault(finding.advice, []).append(finding.subject.name)
    steps = [f"For {abbreviate(names)}: {text}" for text, names in by_advice.items()]
    advice = ". ".join(steps if len(steps) > 1 else by_advice)
    return replace(findings[0], subject=counted(len(findings), "group"), seen=abbreviate(observations), advice=advice)


def _notices(findings: Sequence[Finding]) -> Iterator[Finding]:
    yield from findings[:MAX_NOTICES]
    if rest := findings[MAX_NOTICES:]:
        observation = f"possibly unused, or with unread records: {abbreviate([finding.what for finding in rest])}"
        advice = "see flyq admin groups list, and delete unused groups"
        yield replace(rest[0], subject=f"{len(rest)} more", seen=observation, advice=advice)
