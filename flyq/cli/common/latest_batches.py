"""Reads the last batches of partitions, for a sample of their keys."""

from __future__ import annotations

from typing import TYPE_CHECKING

from flyq.client.cluster.leaders import LeaderRef, list_offsets, raise_first_error, request_leaders
from flyq.model.ids import TopicPartition
from flyq.model.messages import core as m
from flyq.protocol import apis
from flyq.records.header import ALL_FORMATS

if TYPE_CHECKING:
    from flyq.client.cluster.cluster import Cluster
    from flyq.client.cluster.connection import Connection


async def end_offsets(cluster: Cluster, tps: list[TopicPartition]) -> list[tuple[TopicPartition, int]]:
    """Return the partitions that were ever written to, with their end offsets. Raises `FlyqError`."""
    ends = await list_offsets(cluster, dict.fromkeys(tps, m.AT_LATEST))
    raise_first_error(ends)
    return [(tp, end.offset) for tp, end in ends.items() if isinstance(end, m.OffsetResult) and end.offset]


async def batches_before(cluster: Cluster, tp: TopicPartition, end: int, size: int) -> memoryview:
    """Fetch from one partition only, because only a response's first batch may exceed the requested size."""
    batches = memoryview(b"")

    async def send(connection: Connection, leaders: list[LeaderRef]) -> list[m.FetchResult]:
        nonlocal batches
        part = m.FetchPartition(leaders[0].topic_id, tp.partition, end, size, leaders[0].leader_epoch)
        request = m.FetchRequest([part], 0, backwards=True, formats=ALL_FORMATS, monitoring=True)
        response, batches = await cluster.request(connection, apis.FETCH, request, m.FetchResponse)
        return response.partitions

    raise_first_error(await request_leaders(cluster, [tp], send))
    return batches
