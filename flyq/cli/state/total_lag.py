"""Measure the total lag of many groups, without a request for each group or offset."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

from flyq.client.admin.lag import LagReader
from flyq.model.errors import FlyqError
from flyq.model.reports.group_reports import uncommitted_partitions
from flyq.model.reports.lag_rows import LagTotal, OffsetKey, OffsetLag, committed_offsets, counted_lags, partition_lags

if TYPE_CHECKING:
    from flyq.client.admin.client import AdminClient
    from flyq.model.messages.offset import GroupInfo, GroupListing

_WAIT_SECONDS = 3.0
"""The timeout of each step. Without it, a lost quorum or leader would delay a listing that needs neither."""


async def total_lags(client: AdminClient, listings: Sequence[GroupListing]) -> dict[bytes, LagTotal]:
    """Return the lag of groups in records, as `groups describe` counts it. Groups that were not read are left out."""
    infos = await _committed_offsets(client, listings)
    if not infos:
        return {}
    cluster, reports = client._require_open_cluster(), await client.admin._groups.uncommitted_reports(infos)
    committed = [key for info in infos for key in committed_offsets(info)]
    partitions = {key[:2] for key in committed}.union(*map(uncommitted_partitions, infos))
    names: dict[int, str] = {}
    measured: dict[OffsetKey, OffsetLag] = {}
    with contextlib.suppress(FlyqError, TimeoutError):
        topics = await client.admin.list_topics()
        names = {topic.topic_id: topic.name for topic in topics}
        led = {(it.topic_id, part.partition) for it in topics for part in it.partitions if part.leader is not None}
        reader = LagReader(cluster, names, cluster.link_wait(_WAIT_SECONDS))
        measured = counted_lags(infos, await reader.log_ranges(partitions & led))
        measured = await reader.without_markers(measured, committed)
    totals = {}
    for info in infos:
        total = totals[info.group] = LagTotal.of(partition_lags(info, names, measured, reports, now_ms=0))
        total.expect(len(info.offsets), len(uncommitted_partitions(info)))  # the user may not see every topic
    return totals


async def _committed_offsets(client: AdminClient, listings: Iterable[GroupListing]) -> list[GroupInfo]:
    """Describe the groups that have offsets or assignments, for as long as the responses keep arriving."""
    counts = {it.group: count for it in listings if (count := it.partitions + it.uncommitted)}
    infos: list[GroupInfo] = []
    seconds, loop = client.admin._executor.broker_timeout, asyncio.get_running_loop()
    with contextlib.suppress(FlyqError, TimeoutError):
        async with asyncio.timeout(seconds) as timeout:
            async for info in client.admin._groups._describe_in_chunks(counts):
                timeout.reschedule(loop.time() + seconds)
                if info.offsets or uncommitted_partitions(info):
                    infos.append(info)
    return infos
