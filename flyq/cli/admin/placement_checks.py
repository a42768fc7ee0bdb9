"""The warnings of commands that move replicas or votes. A check that fails does not fail its command."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING

from flyq.cli.common.output import note
from flyq.cli.state.hidden_topics import count_hidden_topics
from flyq.cli.state.placement import group_warnings, leader_warnings, loss_warnings
from flyq.health.hosts import hosts_as_racks, registered_hosts
from flyq.model.errors import FlyqError
from flyq.model.ids import TopicPartition
from flyq.model.reports.survival import Layout, partitions_of

if TYPE_CHECKING:
    from flyq.client.admin.admin import Admin
    from flyq.client.admin.reassignments import Reassignment


async def warn_of_losses(
    admin: Admin,
    moves: Iterable[Reassignment] = (),
    *,
    cancelled: Iterable[Reassignment] = (),
    voters: Collection[int] | None = None,
    new_racks: Mapping[int, str] = {},
    new_hosts: Mapping[int, str] = {},
) -> None:
    """Say which losses the cluster would not survive after these changes and the running moves, with all brokers up."""
    with _checking("which losses the result survives"):
        cluster = await admin.describe_cluster()
        if len(cluster.brokers) < 2:
            return
        topics = (await admin.describe_topics(raise_errors=False)).values()
        running = await admin.list_reassignments() if cluster.reassigning else []
        targets = {move.topic_partition: move.target for move in (*running, *moves)}
        targets |= {move.topic_partition: move.original for move in cancelled}
        racks = {broker.broker_id: broker.rack for broker in cluster.brokers}
        current = frozenset(broker.broker_id for broker in cluster.brokers if broker.voter)
        before = Layout(current, current, partitions_of(topics, racks.keys())).when_healthy()
        after, racks_after = before.after(targets, voters), {**racks, **new_racks}
        _warn(loss_warnings(before, after, racks, racks_after))
        hosts = registered_hosts(cluster.brokers)
        if shared := hosts_as_racks(racks_after, {**hosts, **new_hosts}):
            _warn(group_warnings("host", before, after, hosts_as_racks({}, hosts), shared))
        if hidden := await count_hidden_topics(admin, cluster, topics):
            note(f"not checked: which losses {hidden} topic(s) survive, because you may not describe them")


async def warn_of_uneven_leaders(admin: Admin, topics: Sequence[str] | None, plan: Iterable[Reassignment]) -> None:
    """Say which of these topics, or of all, a rebalance cannot even out."""
    with _checking("whether the leaders are even"):
        brokers = (await admin.describe_cluster()).brokers
        replicas = {
            TopicPartition(topic.name, state.partition): state.replicas
            for topic in (await admin.describe_topics(topics, raise_errors=False)).values()
            if not topic.internal
            for state in topic.partitions
        }
        replicas |= {move.topic_partition: move.target for move in plan}
        unavailable = [broker.broker_id for broker in brokers if broker.fenced or broker.draining]
        _warn(leader_warnings(replicas, [broker.broker_id for broker in brokers], unavailable))


def _warn(warnings: Iterable[str]) -> None:
    for warning in warnings:
        note(f"flyq: warning: {warning}")


@contextmanager
def _checking(question: str) -> Iterator[None]:
    try:
        yield
    except FlyqError as error:
        note(f"not checked: {question}: {error.message}")
