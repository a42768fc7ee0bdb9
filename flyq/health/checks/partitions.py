"""Checks of partitions, and of their indexes and compaction."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Sequence

from flyq.health import codes
from flyq.health.codes import INFO
from flyq.health.facts import Facts
from flyq.health.finding import Finding, Subject, passed
from flyq.health.missing_replicas import steps_to_rejoin
from flyq.model.messages.cluster import DescribeClusterResponse, PartitionDescription
from flyq.model.reports.limits import abbreviate

INDEX_STALE_SECONDS = 600
"""Time allowed for a background index build. Matches the FlyqIndexStale alert."""
_MAX_LISTED_DELETIONS = 5


def problems(facts: Facts) -> Iterator[Finding]:
    """Report what the partitions' leaders, or else the metadata, say is wrong."""
    missing: dict[str, set[int]] = {}
    for state in facts.partitions:
        for problem in state.problems:
            missing.setdefault(problem.kind, set()).update(set(state.replicas).difference(state.isr, state.adding))
    advice = {code: _advice(facts, code, brokers) for code, brokers in missing.items()}
    for state in facts.partitions:
        for problem in state.problems:
            subject = Subject("partition", state.topic, state.partition)
            yield Finding(problem.kind, subject, problem.reason, advice[problem.kind])
    cluster = facts.cluster
    if cluster is None or "partitions" in facts.failed_checks:
        return
    if facts.hidden_topics and (hidden := hidden_problem(cluster, facts.partitions)):
        code, observation = hidden
        behind = {broker.broker_id for broker in cluster.brokers if broker.in_sync < broker.replicas}
        yield Finding(code, "partitions", observation, _advice(facts, code, behind))
    elif not missing and cluster.controller is not None:  # without a controller, partition state may be stale
        observation = f"{cluster.partitions} have a leader and all replicas in sync"
        yield passed(codes.UNDER_REPLICATED, "partitions", observation)


def hidden_problem(
    cluster: DescribeClusterResponse, unhealthy: Sequence[PartitionDescription]
) -> tuple[str, str] | None:
    """Return the code and text of the worst problem that the cluster counts more often than `unhealthy` shows."""
    surplus = {
        codes.LEADERLESS: cluster.leaderless - sum(state.leader is None for state in unhealthy),
        codes.UNDER_MIN_ISR: cluster.under_min_isr - sum(len(state.isr) < state.min_insync for state in unhealthy),
        codes.UNDER_REPLICATED: cluster.under_replicated - sum(state.under_replicated for state in unhealthy),
    }
    for code, count in surplus.items():
        if count > 0:
            return code, f"{count} partition(s) of topics that you may not describe are {code}"
    return None


def _advice(facts: Facts, kind: str, missing: set[int]) -> str:
    """Return the advice for a kind of partition problem. `missing` are the brokers that are not in sync there."""
    if kind not in (codes.UNDER_REPLICATED, codes.UNDER_MIN_ISR) or facts.cluster is None or not missing:
        return codes.describe(kind).advice
    is_refusing = kind == codes.UNDER_MIN_ISR
    steps = "; ".join(steps_to_rejoin(facts.cluster, missing, needed=is_refusing))
    return f"{steps}: acks=all is refused until enough replicas are in sync" if is_refusing else steps


def undone_deletions(facts: Facts) -> Iterator[Finding]:
    """Report leaders that serve deleted records, each with the command that deletes them again."""
    for it in facts.undone_deletions[:_MAX_LISTED_DELETIONS]:
        observation = (
            f"the leader serves offsets {it.leader_start} to {it.follower_start - 1}, "
            f"which broker {it.follower} has deleted"
        )
        command = f"delete-records -p {it.partition} --before {it.follower_start} -- {shlex.quote(it.topic)}"
        advice = f"if you deleted them, run flyq admin partitions {command}; retention repeats its own deletions"
        yield Finding(codes.DELETION_UNDONE, f"{it.topic}-{it.partition}", observation, advice)
    if rest := len(facts.undone_deletions[_MAX_LISTED_DELETIONS:]):
        advice = "resolve the listed ones and run flyq doctor again"
        yield Finding(codes.DELETION_UNDONE, f"{rest} more partitions", "the same problem", advice)


def indexes(facts: Facts) -> Iterator[Finding]:
    """Report corrupt, missing or outdated indexes: as information while rebuilding, as a warning if overdue."""
    overdue: list[str] = []
    building: list[str] = []
    for broker, index in facts.indexes:
        reason = index.gaps[0].reason if index.gaps else "incomplete"
        observation = f"{index.kind} of {index.topic}-{index.partition} on broker {broker} ({reason})"
        if index.stale_ms > INDEX_STALE_SECONDS * 1000:
            overdue.append(observation)
        elif index.rebuilding:
            building.append(observation)
    if overdue:
        advice = (
            "check the broker's CPU and disk; list the gaps with flyq admin indexes describe, then rebuild the indexes"
        )
        observation = f"not complete for {INDEX_STALE_SECONDS // 60} minutes: {abbreviate(overdue)}"
        yield Finding(codes.INDEX_STALE, _count_text(overdue), observation, advice)
    if building:
        advice = "wait; flyq admin indexes list shows the progress"
        yield Finding(codes.INDEX_STALE, _count_text(building), f"being built: {abbreviate(building)}", advice, INFO)


def _count_text(indexes: list[str]) -> str:
    return f"{len(indexes)} index{'es' if len(indexes) > 1 else ''}"


def compaction(facts: Facts) -> Iterator[Finding]:
    """Report logs whose compaction failed."""
    for broker, info in facts.compaction:
        if info.failure:
            subject = f"{info.topic}-{info.partition} on broker {broker}"
            advice = "the broker retries every minute; flyq admin compaction run retries now"
            yield Finding(codes.COMPACTION, subject, f"compaction failed: {info.failure}", advice)
