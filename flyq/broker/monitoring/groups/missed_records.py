"""Counts the records that retention removes before a consumer group has committed them.

The leader counts just before it deletes. Afterwards, records and transaction markers look the same, and a running
consumer would soon commit past the gap. The counts stay in that broker's memory, also if the leadership moves.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from enum import Enum, auto
from functools import cache, partial
from itertools import pairwise
from typing import NamedTuple

from flyq.broker.monitoring.groups.assumed_starts import AssumedStarts
from flyq.broker.monitoring.groups.dead_letters import MAX_COUNTING_READS, RETENTION_WAIT_SECONDS
from flyq.broker.monitoring.groups.usage import GroupUsage
from flyq.broker.services.context import LogContext
from flyq.broker.services.reads.read_pacer import ReadPacer
from flyq.broker.services.reads.visible_reads import Reader, read_visible
from flyq.broker.services.served_partitions import ServedPartition
from flyq.groups.assigned import owners_of
from flyq.host.concurrency.pacing import Paced
from flyq.host.concurrency.tasks import reporting_failures
from flyq.metadata.image.group_image import GroupState, PartitionKey
from flyq.metadata.image.image import MetadataImage
from flyq.model.dead_letters import DEAD_LETTER_GROUP
from flyq.model.errors import FlyqError
from flyq.model.ids import PartitionId
from flyq.model.limits import KIB, OFFSETS_RETENTION_MS
from flyq.model.messages.history import GroupPartitionReport
from flyq.model.names import group_text
from flyq.model.reports.lag_rules import Usage
from flyq.model.reports.limits import abbreviate
from flyq.model.reports.retention_notice import deleted_offsets
from flyq.model.settings.topic_config import RESTORED_FROM
from flyq.records.header import iter_headers

_log = logging.getLogger("flyq.broker")

ABANDONED_MS = OFFSETS_RETENTION_MS
URGENT_MS = 3_600_000
"""How long a loss needs attention although the group has moved past it. The alert FlyqJobsRemoved lasts as long."""
REMEMBERED_MS = 24 * URGENT_MS
COMMIT_WAIT_MS = 60_000
"""How long a running consumer may take to commit a record that it has read."""
MAX_LOSSES = 10_000
"""The limit on remembered pairs of group and partition. The oldest loss is forgotten first."""
_READ_BYTES = 256 * KIB
_NO_REMOVAL = -2
"""Unlike -1, it equals no group's committed offset."""


class _State(Enum):
    """What a loss means at present."""

    STOPPED_IN_GAP = auto()
    """The group has stopped before the removed records."""
    RECENT = auto()
    """The loss was confirmed within `URGENT_MS`."""
    REMEMBERED = auto()
    """The loss is older, a commit may still follow, or the group has given up the topic."""
    FORGOTTEN = auto()


class _Loss(NamedTuple):
    records: int
    end: int
    at_ms: int
    confirmed_ms: int | None = None
    """The last removal of records that were not just waiting for a running consumer's next commit."""
    committed: int = _NO_REMOVAL
    committed_since_ms: int = 0
    """The first removal at which the group's offset was `committed`."""

    def checked(self, committed: int, now_ms: int) -> _Loss:
        """Return this loss, confirmed if the group's next commit is overdue."""
        overdue = committed == self.committed and now_ms - self.committed_since_ms >= COMMIT_WAIT_MS
        return self._replace(confirmed_ms=self.at_ms) if overdue else self

    def state(self, group: GroupState, key: PartitionKey, usage: Usage | None, now_ms: int) -> _State:
        committed = _committed(group, key)
        was_deleted = usage is None and self.committed >= 0 and len(group.members)  # as by `delete-offsets`
        if not (was_deleted or usage is Usage.UNSUBSCRIBED):
            # A running consumer skips the gap, but may commit only when another record arrives.
            if 0 <= committed < self.end and not len(group.members) and is_watched(group, key, now_ms, assigned=False):
                return _State.STOPPED_IN_GAP
            confirmed_ms = self.checked(committed, now_ms).confirmed_ms
            if confirmed_ms is not None and now_ms - confirmed_ms < URGENT_MS:
                return _State.RECENT
        return _State.REMEMBERED if now_ms - self.at_ms < REMEMBERED_MS else _State.FORGOTTEN


class Finding(NamedTuple):
    """A loss that `is_current` is `urgent` only if the group is expected to commit."""

    report: GroupPartitionReport
    is_current: bool


def _committed(group: GroupState | None, key: PartitionKey) -> int:
    entry = None if group is None else group.offsets.get(key)
    return -1 if entry is None else entry.offset


def may_have_empty_offsets(partition: ServedPartition, image: MetadataImage) -> bool:
    """Return whether only reading can count a partition's records. A restore can leave a gap (M20)."""
    topic = image.topic_by_id(partition.id.topic_id)
    is_restored = topic is not None and RESTORED_FROM in topic.configs
    return partition.has_transactions or partition.config.compacts or is_restored


def is_watched(group: GroupState, key: PartitionKey, now_ms: int, *, assigned: bool) -> bool:
    """Return whether it is a problem if retention overtakes this consumer group in a partition.

    A group without any offset may never commit. One with members keeps its offsets in topics that it no longer reads.
    """
    if group.share or not len(group.offsets):
        return False
    if assigned or (entry := group.offsets.get(key)) is None:
        return assigned
    if group.pauses:
        return True
    return now_ms - (entry.time_ms if len(group.members) else group.last_active_ms) < ABANDONED_MS


class MissedRecords:
    """The losses that this broker has counted."""

    def __init__(self, context: LogContext, starts: AssumedStarts, usage: GroupUsage) -> None:
        self._context = context
        self._starts = starts
        self._usage = usage
        self._pacer = ReadPacer()
        self._losses: dict[tuple[bytes, PartitionId], _Loss] = {}
        self._counted: dict[PartitionId, tuple[int, int]] = {}
        """The latest unbroken range of offsets whose removal was counted."""

    async def before_retention(self, partition_id: PartitionId, end: int) -> Callable[[], None]:
        """Count each group's unread records below `end`. Return a function to call when retention removes them."""
        try:
            partition = self._context.partitions.local(partition_id)
        except FlyqError:  # it was closed meanwhile, so nothing is removed
            return lambda: None
        # A deletion that is delayed must not be counted again.
        first = max(partition.log_start_offset, self._counted.get(partition_id, (0, 0))[1])
        missed: dict[bytes, int] = {}
        recent: set[bytes] = set()
        with reporting_failures("flyq-missed-records"):
            behind = await self._groups_behind(partition_id, first, end)
            deadline = asyncio.get_running_loop().time() + RETENTION_WAIT_SECONDS
            recent = await self._recent_readers(partition, behind, deadline)
            records_from = {end: 0}
            for high, low in pairwise(sorted({end, *behind.values()}, reverse=True)):
                records_from[low] = records_from[high] + await self._count(partition, low, high, deadline)
            missed = {group_id: records_from[offset] for group_id, offset in behind.items() if records_from[offset]}
        return partial(self._removed, partition, first, end, missed, recent)

    async def _recent_readers(
        self, partition: ServedPartition, behind: Mapping[bytes, int], deadline: float
    ) -> set[bytes]:
        """Return the running groups whose uncommitted records are so new that they may have been read."""
        running = [it for it in behind if (group := self._group(it)) is not None and len(group.members)]
        if running:
            with suppress(FlyqError, TimeoutError):
                async with asyncio.timeout_at(deadline):
                    found = await partition.offset_for_timestamp(self._context.wall_ms() - COMMIT_WAIT_MS, False)
                return {it for it in running if found is not None and behind[it] + 1 >= found[0]}  # 1 for a marker
        return set()

    def _group(self, group_id: bytes) -> GroupState | None:
        groups = self._context.image().groups
        return None if groups is None else groups.group(group_id)

    async def _groups_behind(self, key: PartitionId, first: int, end: int) -> dict[bytes, int]:
        image, now_ms, starts = self._context.image(), self._context.wall_ms(), self._starts.offsets_in(key)
        behind: dict[bytes, int] = {}
        partitions = image.groups.partitions if image.groups else ()
        async for group_id, group in Paced(item for partition in partitions for item in partition.groups.items()):
            entry = group.offsets.get(key)
            offset = max(first, starts.get(group_id, end) if entry is None else entry.offset)
            if offset >= end or group_id == DEAD_LETTER_GROUP:
                continue
            watched = partial(is_watched, group, key, now_ms)
            if watched(assigned=False) or watched(assigned=key in owners_of(image, group)):  # the second is expensive
                behind[group_id] = offset
        return behind

    async def _count(self, partition: ServedPartition, offset: int, end: int, deadline: float) -> int:
        """Count committed records. Offsets that are not read are assumed to hold one each."""
        records = reads = 0
        if may_have_empty_offsets(partition, self._context.image()):
            with suppress(FlyqError, TimeoutError):  # retention must continue even if the log cannot be read
                async with asyncio.timeout_at(deadline):
                    # Until a record is found, an estimate could report a loss where there is none.
                    while offset < min(end, partition.last_stable_offset) and reads < MAX_COUNTING_READS:
                        await asyncio.sleep(0)  # a read from memory would not yield
                        epoch = partition.leader_epoch
                        read = await read_visible(self._pacer, partition, Reader(), offset, _READ_BYTES, epoch)
                        if not len(read.data):
                            break
                        for _, header in iter_headers(read.data):
                            first, offset = max(offset, header.base_offset), min(end, header.next_offset)
                            records += min(max(0, offset - first), header.record_count)
                        reads += records > 0
        return records + end - offset

    def _removed(
        self, partition: ServedPartition, first: int, end: int, missed: Mapping[bytes, int], recent: set[bytes]
    ) -> None:
        low, high = self._counted.get(partition.id, (first, first))
        self._counted[partition.id] = low if high == first else first, max(first, end)
        for group_id, records in missed.items():
            now_ms, committed = self._context.wall_ms(), _committed(self._group(group_id), partition.id)
            earlier = self._losses.pop((group_id, partition.id), _Loss(0, 0, 0)).checked(committed, now_ms)
            confirmed_ms = earlier.confirmed_ms if group_id in recent else now_ms
            since_ms = earlier.committed_since_ms if committed == earlier.committed else now_ms
            loss = _Loss(earlier.records + records, end, now_ms, confirmed_ms, committed, since_ms)
            self._losses[group_id, partition.id] = loss
            if len(self._losses) > MAX_LOSSES:
                del self._losses[next(iter(self._losses))]
        if missed:
            _log.warning(
                "retention removed records from %s-%d that groups had not committed: %s",
                partition.topic,
                partition.id.partition,
                abbreviate([f"{group_text(group_id)!r} ({records})" for group_id, records in missed.items()]),
                extra={"fields": {"event": "records_missed"}},
            )

    def uncounted(self, partition: ServedPartition, offset: int) -> int:
        """Return the `deleted_offsets` of a position, unless this broker has counted their records."""
        low, high = self._counted.get(partition.id, (0, 0))
        if (low <= offset and partition.log_start_offset <= high) or partition.config.compacts:
            return 0
        return deleted_offsets(offset, partition.log_start_offset)

    def findings(self) -> Iterator[Finding]:
        """Yield the remembered losses. The caller may let other tasks run in between."""
        usages = cache(self._usages)
        return filter(None, (self._finding(*key, loss, usages(key[0])) for key, loss in list(self._losses.items())))

    def _usages(self, group_id: bytes) -> Mapping[int, Usage]:
        group = self._group(group_id)
        return {} if group is None else self._usage.of(group_id, group, owners_of(self._context.image(), group))

    def _finding(self, group_id: bytes, key: PartitionId, loss: _Loss, usages: Mapping[int, Usage]) -> Finding | None:
        group, topic = self._group(group_id), self._context.image().topic_by_id(key.topic_id)
        if group is None or topic is None:
            return None
        usage = usages.get(key.topic_id)
        state = loss.state(group, key, usage, self._context.wall_ms())
        if state is _State.FORGOTTEN:
            return None
        is_current = state in (_State.STOPPED_IN_GAP, _State.RECENT)
        urgent = is_current and (usage is None or usage.expects_commits)
        report = GroupPartitionReport(group_id, topic.name, key.partition, missed=loss.records, urgent=urgent)
        return Finding(report, is_current)

    async def prune(self) -> None:
        """Forget old losses, and deleted groups and topics."""
        usages = cache(self._usages)
        async for key in Paced(list(self._losses)):
            if key in self._losses and self._finding(*key, self._losses[key], usages(key[0])) is None:
                del self._losses[key]
        async for partition in Paced(list(self._counted)):
            if self._context.image().topic_by_id(partition.topic_id) is None:
                del self._counted[partition]
