"""The layout of votes and records that the checks for brokers and for racks share."""

from __future__ import annotations

from flyq.cli.doctor.collector import Facts
from flyq.health.voters import current_voters
from flyq.model.reports.survival import Layout, partitions_of


def layout_of(facts: Facts) -> Layout:
    """Return the layout according to the cluster, so that brokers count even if they are unreachable from here."""
    brokers = facts.cluster.brokers if facts.cluster is not None else []
    voters = frozenset(current_voters(facts.raft.values()) or (info.broker_id for info in brokers if info.voter))
    running = {info.broker_id for info in brokers if not info.fenced}
    unable_to_vote = {node for node, status in facts.raft.items() if status.writer_stalled or not status.full}
    return Layout(voters, (voters & running) - unable_to_vote, partitions_of(facts.topics, running))
