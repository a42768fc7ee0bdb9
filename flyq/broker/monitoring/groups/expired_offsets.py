"""Logs the expiry of committed offsets, after which a group skips or repeats records.

Only a partition's leader knows how many records were unread, so each broker reports the partitions that it leads.
"""

from __future__ import annotations

import logging
from itertools import groupby
from operator import attrgetter

from flyq.broker.monitoring.groups.dead_letters import MAX_COUNTING_READS
from flyq.broker.monitoring.groups.missed_records import may_have_empty_offsets
from flyq.broker.services.context import LogContext
from flyq.broker.services.reads.read_pacer import ReadPacer
from flyq.broker.services.reads.visible_reads import Reader, read_visible
from flyq.broker.services.served_partitions import ServedPartition
from flyq.groups.expiry import expired_partitions
from flyq.host.concurrency.pacing import Paced
from flyq.metadata.image.group_image import OffsetsPartition
from flyq.metadata.image.records import GroupsChanged
from flyq.model.errors import FlyqError
from flyq.model.ids import PartitionId
from flyq.model.limits import KIB
from flyq.model.names import group_text
from flyq.model.reports.limits import abbreviate
from flyq.records.header import iter_headers

_log = logging.getLogger("flyq.broker")

_MAX_LISTED = 20
_READ_BYTES = 64 * KIB


class ExpiredOffsets:
    """`retention_ms` is the `offsets.retention.ms` of groups that do not set it."""

    def __init__(self, context: LogContext, retention_ms: int) -> None:
        self._context = context
        self._retention_ms = retention_ms
        self._pacer = ReadPacer()

    async def report(self, before: OffsetsPartition, change: GroupsChanged) -> None:
        """Log those of the offsets that `change` has deleted that had expired."""
        tombstones = (written for written in change.written if written.entry is None)
        by_group = ((group_id, list(deleted)) for group_id, deleted in groupby(tombstones, attrgetter("group")))
        async for group_id, deleted in Paced(by_group):
            if (group := before.groups.get(group_id)) is None:
                continue
            expired = expired_partitions(group_id, group, deleted[0].time_ms, self._retention_ms)
            unread: dict[str, int | None] = {}
            async for key in Paced(PartitionId(it.topic_id, it.partition) for it in deleted):
                topic = self._context.image().topic_by_id(key.topic_id)
                if topic is None or key not in expired:
                    continue
                leader, offset = topic.partitions[key.partition].leader, group.offsets[key].offset
                if (before.coordinator if leader is None else leader) == self._context.broker_id:
                    unread[f"{topic.name}-{key.partition} at {offset}"] = await self._unread(key, offset)
            if unread:
                _log_expiry(group_id, unread)

    async def _unread(self, key: PartitionId, offset: int) -> int | None:
        try:
            partition = self._context.partitions.get(key)
            offset, end = max(offset, partition.log_start_offset), partition.latest_offset()
            if may_have_empty_offsets(partition, self._context.image()):
                offset = await self._next_record(partition, offset, end)
        except FlyqError:
            return None
        return max(0, end - offset)

    async def _next_record(self, partition: ServedPartition, offset: int, end: int) -> int:
        """Skip offsets without visible records, so that a group that has read everything causes no warning."""
        async for _ in Paced(range(MAX_COUNTING_READS)):
            if offset >= end:
                break
            read = await read_visible(self._pacer, partition, Reader(), offset, _READ_BYTES, partition.leader_epoch)
            for _, header in iter_headers(read.data):
                if header.record_count:
                    return offset
                offset = header.next_offset
        return offset


def _log_expiry(group_id: bytes, unread: dict[str, int | None]) -> None:
    ranked = sorted(unread.items(), key=lambda item: -(item[1] or 0))
    listed = [f"{position} (lag {'unknown' if count is None else count})" for position, count in ranked]
    total, is_known = sum(filter(None, unread.values())), None not in unread.values()
    amount = f"up to {total}" if total else "no"
    _log.log(
        logging.INFO if is_known and not total else logging.WARNING,
        "group %s: offsets expired (offsets.retention.ms) with %s unread records: %s",
        group_text(group_id),
        amount if is_known else "an unknown number of",
        abbreviate(listed, _MAX_LISTED),
        extra={"fields": {"event": "offsets_expired"}},
    )
