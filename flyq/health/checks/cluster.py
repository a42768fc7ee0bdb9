"""The checks of `flyq doctor` for the metadata quorum, partitions, groups and configuration. They do no I/O."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Iterator, Mapping, Sequence

from flyq.cli.common.output import short_seconds
from flyq.cli.doctor.collector import Facts
from flyq.cli.state.hidden_topics import hidden_problem
from flyq.cli.state.waiting import waiting_text
from flyq.health import codes
from flyq.health.finding import ERROR, INFO, OK, WARNING, Finding, unknown
from flyq.health.missing_replicas import steps_to_rejoin
from flyq.health.reachability import is_alive
from flyq.health.voters import current_voters, even_voters_warning
from flyq.model.dead_letters import describe_waiting
from flyq.model.messages.core import TopicDescription
from flyq.model.reports.group_lag import QUEUE_LIMIT_TEXT, is_lagging
from flyq.model.reports.limits import abbreviate
from flyq.model.reports.retention_notice import retention_notice
from flyq.model.reports.survival import USUAL_REPLICATION_FACTOR

MAX_RAFT_LAG = 10_000
"""Tolerated lag in Raft entries; a healthy follower is only a few behind."""
INDEX_STALE_SECONDS = 600
"""Time allowed for a background index build. Matches the FlyqIndexStale alert."""
_MAX_LISTED_DELETIONS = 5
_SEVERITY: Mapping[str, str] = {
    codes.UNDER_REPLICATED: WARNING,
    codes.FOLLOWER_LAG: WARNING,
    codes.REASSIGNMENT_STUCK: WARNING,
    codes.IMPORTING: WARNING,
    codes.STANDBY: INFO,
}
_ADVICE: Mapping[str, str] = {
    codes.OFFLINE: "check the broker's log for corruption or a full disk",
    codes.LEADERLESS: "start the brokers with an eligible replica; flyq admin partitions describe lists them",
    codes.DATA_LOSS: "resend the missing records if you can, then run flyq admin partitions acknowledge-loss",
    codes.FOLLOWER_LAG: "check the follower's disk and network: the follower is about to leave the ISR",
    codes.REASSIGNMENT_STUCK: "start the broker, or run flyq admin partitions reassign with --throttle or --cancel",
    codes.IMPORTING: "finish the import, or delete the topics to abandon it",
    codes.STANDBY: "keep the schedule of --standby running until a failover",
}


def raft(facts: Facts) -> Iterator[Finding]:
    """Check that a controller is elected and that all voters respond and keep up."""
    if facts.cluster is None:
        return
    voters = current_voters(facts.raft.values())
    if warning := even_voters_warning(voters):
        yield Finding(WARNING, codes.EVEN_VOTERS, "raft", warning, "name 1, 3 or 5 with flyq admin raft voters set")
    leaders = sorted(node for node, status in facts.raft.items() if status.role == "leader" and status.has_lease)
    if not leaders:
        yield from _unconfirmed_controller(facts, facts.cluster.controller)
    unresponsive = [voter for voter in voters if voter not in facts.raft]
    yield from _unresponsive_voters(facts, unresponsive, voters)
    newest = max((status.commit for status in facts.raft.values()), default=0)
    for node, status in sorted(facts.raft.items()):
        if newest - status.applied > MAX_RAFT_LAG:
            observation = f"the broker has applied {status.applied:,} of {newest:,} metadata commands"
            advice = "wait if the broker has just started; otherwise check its disk and CPU"
            yield Finding(WARNING, codes.RAFT_BEHIND, f"broker {node}", observation, advice)
        if status.writer_stalled:
            observation = "the broker cannot write the metadata journal, so it cannot vote or follow changes"
            yield Finding(ERROR, codes.WRITER_STALLED, f"broker {node}", observation, "check the broker's disk")
    if leaders and not unresponsive:
        observation = f"broker {leaders[0]} leads term {facts.raft[leaders[0]].term}, all {len(voters)} voters respond"
        yield Finding(OK, codes.QUORUM, "raft", observation)


def _unconfirmed_controller(facts: Facts, controller: int | None) -> Iterator[Finding]:
    if controller is None or controller in facts.raft:
        observation = "no controller is elected: metadata changes and leader elections are unavailable"
        yield Finding(ERROR, codes.NO_CONTROLLER, "raft", observation, "start a majority of the voters")
    elif controller in facts.raft_timed_out or "raft" in facts.failed_checks:
        observation = f"broker {controller} is named as the controller, but has not confirmed that"
        yield unknown(codes.DIAGNOSTICS_UNAVAILABLE, "raft", observation, "check the broker's process and log")


def _unresponsive_voters(facts: Facts, unresponsive: Sequence[int], voters: Sequence[int]) -> Iterator[Finding]:
    """Only the voters that the cluster does not see alive count against the quorum."""
    alive = [voter for voter in unresponsive if is_alive(facts.cluster, voter)]
    denied = [voter for voter in alive if facts.failed_checks.get(f"raft of broker {voter}") in facts.denied]
    advice = "see the findings for their addresses"
    if slow := [voter for voter in alive if voter in facts.raft_timed_out]:
        yield unknown(codes.VOTER_MISSING, "raft", f"{_name_voters(slow, voters)} did not respond", advice)
    if unreachable := [voter for voter in alive if voter not in slow and voter not in denied]:
        observation = f"{_name_voters(unreachable, voters)}: unreachable from here, but alive according to the cluster"
        yield Finding(WARNING, codes.VOTER_MISSING, "raft", observation, advice)
    if down := [voter for voter in unresponsive if voter not in alive]:
        tolerated = len(voters) - len(down) - (len(voters) // 2 + 1)
        observation = f"{_name_voters(down, voters)} did not respond"
        if tolerated < 0:
            yield Finding(ERROR, codes.QUORUM, "raft", f"{observation}: fewer than a majority are left", "start them")
        else:
            margin = "one more failure loses the quorum" if tolerated == 0 else f"{tolerated} more can fail"
            yield Finding(WARNING, codes.VOTER_MISSING, "raft", f"{observation}: {margin}", "start them")


def _name_voters(brokers: Sequence[int], voters: Sequence[int]) -> str:
    return f"broker{'s' if len(brokers) > 1 else ''} {', '.join(map(str, brokers))} (of {len(voters)} voters)"


def partitions(facts: Facts) -> Iterator[Finding]:
    found: dict[str, list[str]] = {}
    reasons: dict[str, str] = {}
    missing: dict[str, set[int]] = {}
    for state in facts.partitions:
        for problem in state.problems:
            found.setdefault(problem.kind, []).append(f"{state.topic}-{state.partition}")
            reasons.setdefault(problem.kind, problem.reason)
            missing.setdefault(problem.kind, set()).update(set(state.replicas).difference(state.isr, state.adding))
    for kind, names in found.items():
        code = kind if kind in codes.CODES else codes.DIAGNOSTICS_UNAVAILABLE
        observation = f"{abbreviate(names)}: {reasons[kind]}"
        subject = f"{len(names)} partition{'' if len(names) == 1 else 's'}"
        yield Finding(_SEVERITY.get(kind, ERROR), code, subject, observation, _advice(facts, kind, missing[kind]))
    cluster = facts.cluster
    if cluster is None or "partitions" in facts.failed_checks:
        return
    if facts.hidden_topics and (hidden := hidden_problem(cluster, facts.partitions)):
        code, observation = hidden
        behind = {broker.broker_id for broker in cluster.brokers if broker.in_sync < broker.replicas}
        yield Finding(_SEVERITY.get(code, ERROR), code, "partitions", observation, _advice(facts, code, behind))
    elif not found and cluster.controller is not None:  # without a controller, partition state may be stale
        observation = f"{cluster.partitions} have a leader and all replicas in sync"
        yield Finding(OK, codes.UNDER_REPLICATED, "partitions", observation)


def _advice(facts: Facts, kind: str, missing: set[int]) -> str:
    """Return the advice for a kind of partition problem. `missing` are the brokers that are not in sync there."""
    if kind not in (codes.UNDER_REPLICATED, codes.UNDER_MIN_ISR) or facts.cluster is None or not missing:
        return _ADVICE.get(kind, "see the runbook")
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
        yield Finding(WARNING, codes.DELETION_UNDONE, f"{it.topic}-{it.partition}", observation, advice)
    if rest := len(facts.undone_deletions[_MAX_LISTED_DELETIONS:]):
        advice = "resolve the listed ones and run flyq doctor again"
        yield Finding(WARNING, codes.DELETION_UNDONE, f"{rest} more partitions", "the same problem", advice)


def groups(facts: Facts) -> Iterator[Finding]:
    """Check that each group has a live coordinator."""
    if facts.cluster is None or "groups" in facts.failed_checks:
        return
    live = {broker.broker_id for broker in facts.cluster.brokers if not broker.fenced}
    without_coordinator = [_text(group.group) for group in facts.groups if group.coordinator not in live]
    if without_coordinator:
        advice = "a coordinator should be elected within seconds; if not, check the raft and broker findings"
        yield Finding(
            ERROR,
            codes.COORDINATOR,
            f"{len(without_coordinator)} groups",
            f"{abbreviate(without_coordinator)}: no coordinator",
            advice,
        )
    elif facts.groups:
        yield Finding(OK, codes.COORDINATOR, "groups", f"{len(facts.groups)} have a coordinator")


def waiting_clients(facts: Facts) -> Iterator[Finding]:
    """Report the groups whose change of protocol has begun but not ended."""
    for group, clients in facts.waiting_clients:
        advice = "finish the deploy by stopping the old members, or stop the waiting clients"
        yield Finding(WARNING, codes.GROUP_WAITING, f"group {_text(group)}", waiting_text(clients), advice)


def _text(group: bytes) -> str:
    return group.decode("utf-8", "backslashreplace")


def unmeasured_groups(facts: Facts) -> Iterator[Finding]:
    """Report the groups that `lag.group_lag` could not check. That is a problem only if one of them has members."""
    unmeasured = set(facts.unmeasured_groups)
    running = [listing.group for listing in facts.groups if listing.members and listing.group in unmeasured]
    if unmeasured:
        names = [*map(_text, running), *map(_text, sorted(unmeasured.difference(running)))]
        subject = f"{len(names)} group{'s' if len(names) > 1 else ''}"
        observation = f"lag was not checked, because there are too many groups or offsets: {abbreviate(names)}"
        advice = "see flyq admin groups describe, and delete unused groups"
        yield Finding(WARNING if running else INFO, codes.CONSUMER_LAG, subject, observation, advice)


def queues(facts: Facts) -> Iterator[Finding]:
    """Report queues that are at their limit or late. Long and delayed jobs do not make a queue late."""
    for group in sorted({queue.group for queue in facts.queues if queue.jobs is not None and queue.jobs.at_limit}):
        advice = "if most jobs are retrying, see the workers' logs; if most are running, add partitions"
        yield Finding(WARNING, codes.QUEUE_LIMIT, f"queue {_text(group)}", QUEUE_LIMIT_TEXT, advice)
    longest_waits = dict(sorted((queue.group, queue.wait_ms / 1000) for queue in facts.queues))
    for group, seconds in longest_waits.items():
        if is_lagging(seconds):
            observation = f"a job has waited {short_seconds(seconds)} for a worker"
            yield Finding(WARNING, codes.CONSUMER_LAG, f"queue {_text(group)}", observation, "start more workers")


def dead_letters(facts: Facts) -> Iterator[Finding]:
    for letters in facts.dead_letters:
        if letters.waiting:
            advice = f"see flyq dead-letters list {letters.topic}; fix the cause, then replay or discard them"
            yield Finding(WARNING, codes.DEAD_LETTERS, f"topic {letters.topic}", describe_waiting(letters), advice)


def retention(facts: Facts) -> Iterator[Finding]:
    """Report dead letters and jobs that retention will remove, as an error if it can do so already."""
    oldest = [
        (codes.DEAD_LETTERS_EXPIRING, f"topic {it.topic}", "dead letter", it.retention_ratio, "replay or discard it")
        for it in facts.dead_letters
    ]
    for group, ratio in dict(sorted((queue.group, queue.expiring_ratio) for queue in facts.queues)).items():
        oldest.append((codes.JOBS_EXPIRING, f"queue {_text(group)}", "unfinished job", ratio, "check the workers"))
    for code, subject, record, ratio, fix in oldest:
        if notice := retention_notice(record, ratio):
            advice = f"{fix}, or raise retention.ms and retention.bytes with flyq admin topics alter"
            yield Finding(ERROR if ratio >= 1 else WARNING, code, subject, notice, advice)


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
        yield Finding(WARNING, codes.INDEX_STALE, _count_text(overdue), observation, advice)
    if building:
        advice = "wait; flyq admin indexes list shows the progress"
        yield Finding(INFO, codes.INDEX_STALE, _count_text(building), f"being built: {abbreviate(building)}", advice)


def _count_text(indexes: list[str]) -> str:
    return f"{len(indexes)} index{'es' if len(indexes) > 1 else ''}"


def compaction(facts: Facts) -> Iterator[Finding]:
    """Report logs whose compaction failed."""
    for broker, info in facts.compaction:
        if info.failure:
            subject = f"{info.topic}-{info.partition} on broker {broker}"
            advice = "the broker retries every minute; flyq admin compaction run retries now"
            yield Finding(WARNING, codes.COMPACTION, subject, f"compaction failed: {info.failure}", advice)


def configurations(facts: Facts) -> Iterator[Finding]:
    """Report topic settings that put acknowledged records at risk."""
    multi_broker = facts.cluster is not None and len(facts.cluster.brokers) > 1
    topics = [topic for topic in facts.topics if not topic.error and topic.partitions and not topic.internal]
    unreplicated = [t.name for t in topics if multi_broker and _replicas(t) == 1]
    min_isr_one = [t.name for t in topics if _replicas(t) >= 3 and _value(t, "min.insync.replicas") == "1"]
    unflushed = [t.name for t in topics if _replicas(t) <= 2 and _value(t, "flush.policy") == "os"]
    unflushed_replicated = [t.name for t in topics if _replicas(t) >= 3 and _value(t, "flush.policy") == "os"]
    advice = f"run flyq admin topics alter TOPIC --replication-factor {USUAL_REPLICATION_FACTOR}"
    if facts.cluster is not None and len(facts.cluster.brokers) < USUAL_REPLICATION_FACTOR:
        advice = f"add a third broker, then {advice}"  # with two replicas, acks=all would need both brokers
    yield from _risk(WARNING, unreplicated, "replication factor 1: a disk failure loses all records", advice)
    advice = "run flyq admin configs alter TOPIC -c min.insync.replicas=2"
    yield from _risk(
        WARNING, min_isr_one, "min.insync.replicas=1: acks=all may be satisfied by a single replica", advice
    )
    observation = "flush.policy=os with few replicas: a power failure loses acknowledged records"
    yield from _risk(WARNING, unflushed, observation, "set flush.policy=group")
    observation = "flush.policy=os: a power failure on all brokers at once loses acknowledged records"
    yield from _risk(INFO, unflushed_replicated, observation, "set flush.policy=group, unless this risk is acceptable")


def _risk(severity: str, names: list[str], observation: str, advice: str) -> Iterable[Finding]:
    return [Finding(severity, codes.RISKY_CONFIG, f"topic {abbreviate(names)}", observation, advice)] if names else []


def _replicas(topic: TopicDescription) -> int:
    return min(len(partition.replicas) for partition in topic.partitions)


def _value(topic: TopicDescription, key: str) -> str:
    found = topic.configs.get(key)
    return found.value if found is not None else ""


def failed_checks(facts: Facts) -> Iterator[Finding]:
    """Report the checks whose requests failed. Skip denials and unresponsive brokers, which have findings."""
    advice = "resolve the other findings and run flyq doctor again"
    # `broker.about` holds the broker's diagnostics. It is None if the broker did not return them.
    unresponsive = tuple(f" of broker {number}" for number, broker in facts.brokers.items() if broker.about is None)
    for subject, reason in sorted(facts.failed_checks.items()):
        if not subject.endswith(unresponsive) and reason not in facts.denied:
            yield Finding(WARNING, codes.DIAGNOSTICS_UNAVAILABLE, subject, f"could not be checked: {reason}", advice)
