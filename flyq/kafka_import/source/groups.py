"""Reads Kafka's groups and their offsets."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple

from flyq.client.bulk.concurrency import for_each
from flyq.kafka.errors import Code
from flyq.kafka.tables.group_admin import ListedGroup, ListGroupsRequest
from flyq.kafka.tables.group_offsets import OffsetFetchRequest
from flyq.kafka.tables.metadata import MetadataRequest, MetadataRequestTopic
from flyq.kafka.tables.share_groups import DescribeShareGroupOffsetsRequest, GroupQuery
from flyq.kafka_import.source import apis
from flyq.kafka_import.source.cluster import Leader, Source
from flyq.model.errors import FlyqError, NotAvailable
from flyq.model.ids import TopicPartition

_OFFSETS_TOPIC = "__consumer_offsets"
_CONSUMING_PROTOCOLS = ("", "consumer", "share", "streams")
"""Other groups, such as those of Kafka Connect's workers, only coordinate their members."""


class SourceOffset(NamedTuple):
    """`lag` counts a share group's unfinished records, or is -1. `pending` marks a commit in an open transaction."""

    offset: int
    metadata: str = ""
    lag: int = -1
    pending: bool = False


@dataclass
class SourceGroup:
    """An `active` group has members. `error` says why its offsets cannot be read."""

    name: str
    share: bool = False
    active: bool = False
    offsets: dict[TopicPartition, SourceOffset] = field(default_factory=dict)
    error: FlyqError | None = None
    selected: bool = True


async def read_groups(source: Source, select: Callable[[list[str]], list[str]]) -> list[SourceGroup]:
    """Read all groups, with retries for those whose names `select` returns. Raises `FlyqError`."""

    async def attempt() -> list[SourceGroup]:
        coordinators = await read_coordinators(source)
        listed: dict[str, tuple[int, ListedGroup]] = {}
        for broker in source.brokers:
            await _check_informed(source, broker, coordinators[1])
            response = await source.call(broker, apis.LIST_GROUPS, ListGroupsRequest())
            apis.check(response.error_code, "list groups")
            listed |= {entry.group_id: (broker, entry) for entry in response.groups}
        if coordinators != await read_coordinators(source):  # a group that moved may be in no broker's list
            raise NotAvailable("Kafka's group coordinators keep changing")
        groups = [
            SourceGroup(e.group_id, e.protocol_type == "share", e.group_state.lower() not in ("empty", "dead"))
            for e in (listed[name][1] for name in sorted(listed))
        ]
        selected = set(select(sorted(listed)))
        for group in groups:
            group.selected = group.name in selected
        await for_each(groups, lambda group: _read_offsets(source, listed[group.name][0], group))
        return [g for g in groups if g.offsets or listed[g.name][1].protocol_type in _CONSUMING_PROTOCOLS]

    return await source.retrying(attempt)


async def read_coordinators(source: Source) -> tuple[set[int], dict[int, Leader]]:
    """Raises `NotAvailable` if a partition of the offsets topic has no leader, because no broker lists its groups."""
    await source.refresh()
    numbers = topic.leaders if (topic := source.topics.get(_OFFSETS_TOPIC)) else {}
    return set(source.brokers), {number: source.leader(TopicPartition(_OFFSETS_TOPIC, number)) for number in numbers}


async def _check_informed(source: Source, broker: int, leaders: dict[int, Leader]) -> None:
    """Raises `NotAvailable` if a broker's metadata lags, because it would omit the groups that have moved to it."""
    if leaders:
        request = MetadataRequest([MetadataRequestTopic(name=_OFFSETS_TOPIC)], allow_auto_topic_creation=False)
        topics = (await source.call(broker, apis.METADATA, request)).topics
        if leaders != {p.partition_index: Leader(p.leader_id, p.leader_epoch) for t in topics for p in t.partitions}:
            raise NotAvailable("Kafka's brokers disagree about the group coordinators")


async def _read_offsets(source: Source, broker: int, group: SourceGroup) -> None:
    try:
        await (_read_share_offsets if group.share else _read_committed_offsets)(source, broker, group)
    except FlyqError as error:
        if error.retriable and group.selected:
            raise apis.named(f"group {group.name}", error) from None
        group.error = error


async def _read_committed_offsets(source: Source, broker: int, group: SourceGroup) -> None:
    response = await source.call(broker, apis.OFFSET_FETCH, OffsetFetchRequest(group.name, require_stable=True))
    apis.check(response.error_code, "read its offsets")
    for topic in response.topics:
        for p in topic.partitions:
            tp = TopicPartition(topic.name, p.partition_index)
            if p.error_code == Code.UNSTABLE_OFFSET_COMMIT:
                group.offsets[tp] = SourceOffset(-1, pending=True)
            elif topic.name in source.topics:
                apis.check(p.error_code, f"read its offset for {tp}")
                if p.committed_offset >= 0:
                    group.offsets[tp] = SourceOffset(p.committed_offset, p.metadata or "")


async def _read_share_offsets(source: Source, broker: int, group: SourceGroup) -> None:
    request = DescribeShareGroupOffsetsRequest([GroupQuery(group.name)])
    for result in (await source.call(broker, apis.SHARE_OFFSETS, request)).groups:
        apis.check(result.error_code, "read its offsets")
        for topic in result.topics:
            for p in topic.partitions if topic.topic_name in source.topics else ():
                tp = TopicPartition(topic.topic_name, p.partition_index)
                apis.check(p.error_code, f"read its offset for {tp}")
                if p.start_offset >= 0:
                    group.offsets[tp] = SourceOffset(p.start_offset, lag=p.lag)
