"""The check for whether the cluster survives the loss of each broker."""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Iterator

from flyq.health import codes
from flyq.health.codes import INFO, WARNING
from flyq.health.facts import Facts
from flyq.health.finding import Finding, passed
from flyq.health.hosts import hosts_as_racks, registered_hosts
from flyq.health.missing_replicas import steps_to_rejoin
from flyq.health.voters import RAISE_REPLICATION, current_voters
from flyq.model.messages.cluster import DescribeClusterResponse
from flyq.model.reports.limits import abbreviate
from flyq.model.reports.survival import USUAL_REPLICATION_FACTOR, Impact, Layout, Partition, partitions_of
from flyq.model.units import number_list


def each_broker(facts: Facts) -> Iterator[Finding]:
    """Report what the loss of each running broker would stop, with the steps to a cluster that survives it."""
    cluster = facts.cluster
    if cluster is None or cluster.controller is None:  # without a controller, in-sync replicas may be stale
        return
    layout, survivable = layout_of(facts), []
    for broker in (info.broker_id for info in cluster.brokers if not info.fenced):
        impact = layout.impact_of_losing({broker})
        if impact.loses_quorum or impact.partitions:
            severity = INFO if _may_be_intended(cluster, impact) else WARNING
            advice = "; then ".join(_steps(cluster, layout, impact))
            yield Finding(codes.BROKER_LOSS, f"loss of broker {broker}", _describe(layout, impact), advice, severity)
        else:
            survivable.append(broker)
    if not survivable:
        return
    subject = f"loss of broker {' or '.join(map(str, survivable))}"
    if facts.has_all_topics:
        yield passed(
            codes.BROKER_LOSS, subject, "the quorum survives, and no available partition loses reads or writes"
        )
    else:
        observation = "the quorum survives; whether all partitions do is unknown, because some topics were not checked"
        yield Finding(codes.BROKER_LOSS, subject, observation, "resolve the not-told findings", INFO)


def layout_of(facts: Facts) -> Layout:
    """Return the layout according to the cluster, so that brokers count even if they are unreachable from here."""
    brokers = facts.cluster.brokers if facts.cluster is not None else []
    voters = frozenset(current_voters(facts.raft.values()) or (info.broker_id for info in brokers if info.voter))
    running = {info.broker_id for info in brokers if not info.fenced}
    unable_to_vote = {node for node, status in facts.raft.items() if status.writer_stalled or not status.full}
    return Layout(voters, (voters & running) - unable_to_vote, partitions_of(facts.topics, running))


def _may_be_intended(cluster: DescribeClusterResponse, impact: Impact) -> bool:
    """A single broker and a topic with two replicas are valid choices. `risky-config` reports single replicas."""
    if len(cluster.brokers) == 1:
        return True
    return not impact.loses_quorum and all(
        len(it.replicas) < USUAL_REPLICATION_FACTOR and it.replicas <= it.in_sync for it in impact.partitions
    )


def _describe(layout: Layout, impact: Impact) -> str:
    effects = []
    if impact.loses_quorum:
        cause = "it is the only voter"
        if len(layout.voters) > 1:
            cause = f"only {len(layout.voting) - 1} of the {len(layout.voters)} voters would be left"
        effects.append(f"the cluster would stop, including offset commits, transactions and queues: {cause}")
    if impact.offline:
        effects.append(f"it has the only in-sync replica of {_names(impact.offline)}")
    if impact.unwritable:
        effects.append(f"{_names(impact.unwritable)} would fall below min.insync.replicas and reject acks=all writes")
    return "; ".join(effects)


def _names(partitions: Iterable[Partition]) -> str:
    return abbreviate([partition.name for partition in partitions])


def _steps(cluster: DescribeClusterResponse, layout: Layout, impact: Impact) -> Iterator[str]:
    """Yield the steps in the order in which they must be done."""
    needs_voters = impact.loses_quorum and len(layout.voters) < USUAL_REPLICATION_FACTOR
    needs_replicas = any(len(partition.replicas) < USUAL_REPLICATION_FACTOR for partition in impact.partitions)
    running = {info.broker_id for info in cluster.brokers if not info.fenced}
    missing = {broker for partition in impact.partitions for broker in partition.replicas - partition.in_sync}
    if impact.loses_quorum:
        missing |= layout.voters - layout.voting
    three, new = _choose_three(cluster, layout) if needs_voters or needs_replicas else ([], [])
    yield from steps_to_rejoin(cluster, missing | (set(three) - running - set(new)))
    if len(cluster.brokers) == 1 and "peer" not in cluster.brokers[0].endpoints:  # a standalone broker
        addresses = ",".join(f"{broker}@HOST{broker}" for broker in three)
        yield f"stop the broker, run flyq admin cluster grow CONFIG --dir DIR --brokers {addresses}; start all three"
    else:
        for broker in new:
            yield f"run flyq admin brokers add {broker}@HOST{broker} --dir DIR; start broker {broker}"
        if needs_voters:
            yield f"run flyq admin raft voters set {number_list(three)}"
    if needs_replicas:
        yield f"run {RAISE_REPLICATION}"
    yield from _lower_min_insync(impact.partitions)


def _choose_three(cluster: DescribeClusterResponse, layout: Layout) -> tuple[list[int], list[int]]:
    """Return three brokers to vote and hold replicas, and those of them that must be added first."""
    racks = {info.broker_id: info.rack for info in cluster.brokers}
    if hosts_as_racks(racks, hosts := registered_hosts(cluster.brokers)):
        racks |= hosts
    running = {info.broker_id for info in cluster.brokers if not info.fenced}
    candidates = {info.broker_id for info in cluster.brokers if not info.draining} | set(cluster.unregistered)
    unused_ids = itertools.count(max({*racks, *candidates, *layout.voters}) + 1)
    chosen = sorted(layout.voters, key=lambda broker: (broker not in running, broker))[:USUAL_REPLICATION_FACTOR]
    new: list[int] = []
    while len(chosen) < USUAL_REPLICATION_FACTOR:
        used_racks = {racks.get(broker) for broker in chosen}
        ranked = [(broker not in running, racks.get(broker) in used_racks, broker) for broker in candidates - {*chosen}]
        if ranked:
            chosen.append(min(ranked)[-1])
        else:
            new.append(next(unused_ids))
            chosen.append(new[-1])
    return sorted(chosen), new


def _lower_min_insync(partitions: Iterable[Partition]) -> Iterator[str]:
    """Yield a step for the topics that would need every replica, even with three."""
    limits: dict[str, int] = {}
    for partition in partitions:
        limit = max(USUAL_REPLICATION_FACTOR, len(partition.replicas)) - 1
        if partition.min_insync > limit:
            limits[partition.topic] = min(limit, limits.get(partition.topic, limit))
    for limit in sorted(set(limits.values())):
        topics = [topic for topic in limits if limits[topic] == limit]
        yield f"run flyq admin configs alter TOPIC -c min.insync.replicas={limit}, for topic {abbreviate(topics)}"
