"""Asks partition leaders for the offsets that a deletion covers."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, TypeVar

from flyq.cli.admin.deletion.estimate import Deletion, Estimate
from flyq.client.cluster.leaders import LeaderRef, list_offsets, request_leaders
from flyq.host.clock import SystemClock
from flyq.model.errors import FlyqError
from flyq.model.ids import TopicPartition
from flyq.model.messages import core as m
from flyq.protocol import apis

if TYPE_CHECKING:
    from flyq.client.cluster.cluster import Cluster
    from flyq.client.cluster.connection import Connection

T = TypeVar("T")

_LOGS_PER_REQUEST = 100


async def count_offsets(
    cluster: Cluster, topics: Sequence[m.TopicDescription], deletions: Mapping[str, Deletion], seconds: float
) -> list[Estimate]:
    """Count the partitions whose leaders respond within `seconds`. Raises `FlyqError` if there is no metadata."""
    estimates = {topic.name: Estimate(topic.name, topic.topic_id, deletions[topic.name]) for topic in topics}
    tps = [
        TopicPartition(topic.name, number)
        for topic in topics
        for number in deletions[topic.name].before or range(len(topic.partitions))
    ]
    await cluster.refresh(estimates)  # otherwise each topic needs its own metadata request
    now_ms = SystemClock().wall_ms()
    find = partial(list_offsets, cluster, timeout=seconds, read_uncommitted=True)
    sized = [tp for tp in tps if deletions[tp.topic].size_limit is not None or deletions[tp.topic].ends_tiering]
    starts, ends, cutoffs, logs = await asyncio.gather(
        find(dict.fromkeys(tps, m.AT_EARLIEST)),
        find(dict.fromkeys(tps, m.AT_LATEST)),
        find({tp: at for tp in tps if (at := deletions[tp.topic].cutoff_ms(now_ms)) is not None}),
        request_leaders(cluster, sized, partial(_describe_logs, cluster), timeout=seconds),
    )
    for tp in tps:
        estimate = estimates[tp.topic]
        try:
            offsets = range(_value(starts[tp]).offset, _value(ends[tp]).offset)
            estimate.add_partition(tp.partition, offsets, _value(cutoffs.get(tp)), _value(logs.get(tp)), now_ms)
        except FlyqError as error:
            estimate.unknown[tp.partition] = error.message
    return list(estimates.values())


def _value(result: T | FlyqError) -> T:
    if isinstance(result, FlyqError):
        raise result
    return result


async def _describe_logs(cluster: Cluster, connection: Connection, partitions: list[LeaderRef]) -> list[m.LogInfo]:
    refs = [m.PartitionRef(ref.topic_id, ref.tp.partition) for ref in partitions]
    logs: list[m.LogInfo] = []
    for start in range(0, len(refs), _LOGS_PER_REQUEST):
        request = m.DescribeLogsRequest(segments=True, partitions=refs[start : start + _LOGS_PER_REQUEST])
        logs += (await cluster.request(connection, apis.DESCRIBE_LOGS, request, m.DescribeLogsResponse))[0].partitions
    return logs
