"""Checks of the metadata quorum."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from flyq.health import codes
from flyq.health.facts import Facts
from flyq.health.finding import Finding, passed, unknown
from flyq.health.reachability import is_alive
from flyq.health.voters import even_voters_warning
from flyq.model.messages.cluster import DescribeClusterResponse
from flyq.model.messages.core import TopicDescription, TopicInfo
from flyq.model.names import is_internal
from flyq.model.reports.limits import abbreviate
from flyq.model.units import counted

MAX_RAFT_LAG = 10_000
"""Tolerated lag in Raft entries; a healthy follower is only a few behind."""


def controller(facts: Facts) -> Iterator[Finding]:
    """Check that a controller is elected. Without one, say what is down."""
    if _leaders(facts) or (facts.cluster is None and not facts.lacks_controller):
        return
    named = None if facts.cluster is None else facts.cluster.controller
    if named is None or named in facts.raft:
        observation = (
            "no controller is elected: metadata changes, leader elections, offset commits, transactions and queues are "
            f"unavailable. {_records_without_controller(facts)}"
        )
        yield Finding(codes.NO_CONTROLLER, "cluster", observation, "start a majority of the voters")
    elif named in facts.raft_timed_out or "raft" in facts.failed_checks:
        observation = f"broker {named} is named as the controller, but has not confirmed that"
        yield unknown(codes.DIAGNOSTICS_UNAVAILABLE, "raft", observation, "check the broker's process and log")


def _records_without_controller(facts: Facts) -> str:
    """No leader or ISR can change, so a partition needs its leader for reads, and its whole ISR for writes."""
    topics: Sequence[TopicInfo | TopicDescription] | None = facts.topics or facts.listed_topics
    if topics is None:
        return "It is unknown which partitions can be read and written"
    down = {None, *facts.unresponsive}
    partitions = [(topic.name, it) for topic in topics if not is_internal(topic.name) for it in topic.partitions]
    refusing = {
        (state.topic, state.partition)
        for state in facts.partitions
        if any(problem.kind in (codes.UNDER_MIN_ISR, codes.OFFLINE) for problem in state.problems)
    }
    unwritable = [
        name for name, it in partitions if (name, it.partition) in refusing or not down.isdisjoint((it.leader, *it.isr))
    ]
    unreadable = [name for name, it in partitions if it.leader in down]
    effects = [
        f"{action} are down for {len(names)} of {counted(len(partitions), 'partition')} "
        f"({abbreviate(sorted(set(names)))})"
        for action, names in (("Writes", unwritable), ("Reads", unreadable))
        if names
    ]
    if len(unwritable) < len(partitions):
        effects.append(f"{'Other partitions' if unwritable else 'Partitions'} accept only acks=all writes")
    return ". ".join(effects) or "No partition is affected"


def voters(facts: Facts) -> Iterator[Finding]:
    """Check that the number of voters is odd, and that all of them respond."""
    if facts.cluster is None:
        return
    expected = facts.voters
    if warning := even_voters_warning(expected):
        yield Finding(codes.EVEN_VOTERS, "cluster", warning, "name 1, 3 or 5 with flyq admin raft voters set")
    responded = facts.raft or facts.broker_descriptions()
    unresponsive = [voter for voter in expected if voter not in responded]
    yield from _unresponsive_voters(facts, facts.cluster, unresponsive, expected)
    if (leaders := _leaders(facts)) and not unresponsive:
        term = facts.raft[leaders[0]].term
        observation = f"broker {leaders[0]} leads term {term}, all {len(expected)} voters respond"
        yield passed(codes.QUORUM, "raft", observation)


def progress(facts: Facts) -> Iterator[Finding]:
    """Check that every node keeps up with the metadata."""
    newest = max((status.commit for status in facts.raft.values()), default=0)
    for node, status in sorted(facts.raft.items()):
        if newest - status.applied > MAX_RAFT_LAG:
            observation = f"the broker has applied {status.applied:,} of {newest:,} metadata commands"
            advice = "wait if the broker has just started; otherwise check its disk and CPU"
            yield Finding(codes.RAFT_BEHIND, f"broker {node}", observation, advice)
        if status.writer_stalled:
            observation = "the broker cannot write the metadata journal, so it cannot vote or follow changes"
            yield Finding(codes.WRITER_STALLED, f"broker {node}", observation, "check the broker's disk")


def _leaders(facts: Facts) -> list[int]:
    return sorted(node for node, status in facts.raft.items() if status.role == "leader" and status.has_lease)


def _unresponsive_voters(
    facts: Facts, cluster: DescribeClusterResponse, unresponsive: Sequence[int], voters: Sequence[int]
) -> Iterator[Finding]:
    """Only the voters that the cluster does not see alive count against the quorum."""
    alive = [voter for voter in unresponsive if is_alive(cluster, voter)]
    denied = [voter for voter in alive if facts.failed_checks.get(f"raft of broker {voter}") in facts.denied]
    advice = "see the findings for their addresses"
    if slow := [voter for voter in alive if voter in facts.raft_timed_out]:
        yield unknown(codes.VOTER_MISSING, "raft", f"{_name_voters(slow, voters)} did not respond", advice)
    if unreachable := [voter for voter in alive if voter not in slow and voter not in denied]:
        observation = f"{_name_voters(unreachable, voters)}: unreachable from here, but alive according to the cluster"
        yield Finding(codes.VOTER_MISSING, "raft", observation, advice)
    if down := [voter for voter in unresponsive if voter not in alive]:
        tolerated = len(voters) - len(down) - (len(voters) // 2 + 1)
        if tolerated < 0:
            observation = f"{_name_voters(down, voters)} did not respond: fewer than a majority are left"
            yield Finding(codes.QUORUM, "raft", observation, "start them")
            return
        margin = "one more failure loses the quorum" if tolerated == 0 else f"{tolerated} more can fail"
        registered = {broker.broker_id for broker in cluster.brokers}
        if stopped := [voter for voter in down if voter in registered]:
            observation = f"{_name_voters(stopped, voters)} did not respond: {margin}"
            yield Finding(codes.VOTER_MISSING, "raft", observation, "start them")
        for voter in sorted(set(down) - registered):
            observation = f"the broker is a voter, but has never joined: {margin}"
            yield Finding(codes.VOTER_MISSING, f"broker {voter}", observation, "start it")


def _name_voters(brokers: Sequence[int], voters: Sequence[int]) -> str:
    return f"broker{'s' if len(brokers) > 1 else ''} {', '.join(map(str, brokers))} (of {len(voters)} voters)"
