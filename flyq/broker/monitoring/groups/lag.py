"""Consumer lag in the partitions that this broker leads.

Lag is measured in records, and in seconds as the age of the next unread record. It is computed locally on each metrics
scrape: every broker has all committed offsets, and the leader has the watermarks and records.

Lag counts up to the high watermark, so it includes the records behind an open transaction. If only empty batches,
transaction markers and aborted batches follow a group's offset, its lag is 0: many clients never commit past them.

Groups are measured in the order of `group_priority`, so the limits on rows and reads affect abandoned groups first.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator, Mapping, Set
from contextlib import suppress
from itertools import islice
from typing import TypeAlias

from msgspec import Struct
from msgspec.structs import replace

from flyq.broker.monitoring.groups.arrivals import Arrivals
from flyq.broker.monitoring.groups.assumed_starts import AssumedStart, AssumedStarts
from flyq.broker.monitoring.groups.lag_row import Lag, QueueLag
from flyq.broker.monitoring.groups.missed_records import MissedRecords, is_watched
from flyq.broker.monitoring.groups.unread_partitions import UnreadPartitions
from flyq.broker.monitoring.groups.usage import GroupUsage, RetiredGroupsFile
from flyq.broker.services.context import LogContext
from flyq.broker.services.reads.read_pacer import ReadPacer
from flyq.broker.services.reads.visible_reads import Reader, read_visible
from flyq.broker.services.served_partitions import ServedPartition
from flyq.groups.assigned import owners_of
from flyq.groups.priority import group_batches, priority_of, selected_batches
from flyq.groups.progress import Outcomes, QueueFailures
from flyq.groups.usage import may_be_restarting
from flyq.host.concurrency.pacing import Paced
from flyq.metadata.image.group_image import GroupState, PartitionKey
from flyq.metadata.image.image import MetadataImage
from flyq.metadata.image.paused_partitions import is_key_paused
from flyq.model.dead_letters import DEAD_LETTER_GROUP
from flyq.model.errors import FlyqError
from flyq.model.ids import PartitionId
from flyq.model.limits import KIB
from flyq.model.messages.history import GroupPartitionReport
from flyq.model.messages.offset import ShareState
from flyq.model.names import SCHEDULES_PREFIX
from flyq.model.queues.share_state import delays_of, first_due_ms, with_scheduled
from flyq.model.reports.group_lag import backlog, lag_seconds, offsets_behind, queue_state
from flyq.model.reports.lag_rules import Usage, record_wait
from flyq.model.reports.limits import Shortlist
from flyq.model.reports.retention_notice import NOTICE_RATIO, retention_ratio
from flyq.records.decoding.slices import find_first_timestamp

MAX_ROWS = 10_000
"""The limit on rows per refresh. A row is one group's lag in one partition. Excess rows count as `left_out`."""
MAX_READS = 2_000
"""The limit on log reads per refresh. Once it is reached, rows that need a read report no lag in seconds."""
READ_SECONDS = 2.0
"""The time limit on those reads, so that a slow disk does not delay the metrics that report it."""
MAX_REMOTE_READS, REMOTE_READ_SECONDS = 16, 0.5
"""The limits on reads that may download a block. Beyond them, a record gets the age of the newest in its object."""
MAX_CACHED_TIMESTAMPS = 50_000
"""The limit on cached timestamps. The cache saves reads for committed offsets that have not moved."""
MAX_EMPTY_BATCHES = 100
"""The limit on reads that find no record in one timestamp lookup."""
_SKIP_BYTES = 256 * KIB
MAX_CONCURRENT_READS = 16
CACHE_SECONDS = 0.5
_ROWS_PER_YIELD = 200
TREND_PAUSE_SECONDS = 0.002
"""All brokers compute trends at the same moment, and a replicated write needs many loop iterations on each."""


class _Position(Struct, gc=False):
    group: bytes
    partition: ServedPartition
    offset: int
    queue: ShareState | None
    watched: bool
    usage: Usage
    may_restart: bool = False
    assumed: AssumedStart | None = None
    is_gaining: bool = False
    is_paused: bool = False


GroupPartition: TypeAlias = tuple[bytes, str, int]
"""Group, topic, partition."""


class GroupLag:
    """Computes consumer lag: `refresh` updates `rows`. The caller sets `queue_outcomes` to the queues' counters."""

    def __init__(self, context: LogContext, retired_groups: RetiredGroupsFile | None = None) -> None:
        self._context = context
        self.rows: list[Lag] = []
        self.left_out = 0
        self.starts = AssumedStarts(context)
        self.usage = GroupUsage(context, retired_groups)
        self.missed = MissedRecords(context, self.starts, self.usage)
        self.queue_outcomes: Outcomes = {}
        self._failures = QueueFailures(lambda: self.queue_outcomes)
        self._arrivals = Arrivals(_partition_counts(context.image()), context.wall_ms())
        self._unread = UnreadPartitions(context, self._arrivals, self.usage)
        self._timestamp_cache: dict[tuple[PartitionId, int], tuple[int, int]] = {}
        """Maps (partition, offset) to the timestamp and offset of the first committed record from that offset on."""
        self._skip_cache: dict[tuple[PartitionId, int, int], int] = {}
        """Maps (partition, leader epoch, offset) to the end of a range from that offset with no committed records."""
        self._lock = asyncio.Lock()
        self._pacer = ReadPacer()
        self._fresh_until = 0.0
        self._reads_left = self._remote_reads_left = 0
        self._read_deadline = 0.0

    def _reset_read_limits(self) -> None:
        self._reads_left, self._read_deadline = MAX_READS, asyncio.get_running_loop().time() + READ_SECONDS
        self._remote_reads_left = MAX_REMOTE_READS

    async def refresh(self) -> None:
        """Recompute the rows, unless they are under `CACHE_SECONDS` old. Errors of single partitions are not raised."""
        async with self._lock:
            loop = asyncio.get_running_loop()
            if loop.time() < self._fresh_until:
                return
            self.rows, self.left_out = await self._measure()
            self._fresh_until = loop.time() + CACHE_SECONDS

    async def measure_groups(self, only: Set[bytes]) -> tuple[list[Lag], int]:
        """Return the current rows of these groups, and the number left out. Other groups cost nothing."""
        if self._lock.locked():  # concurrent requests share one refresh, so that they cannot delay the metrics
            await self.refresh()
            return [row for row in self.rows if row.group in only], self.left_out
        async with self._lock:
            return await self._measure(only)

    async def reports(self, rows: Iterable[Lag], only: Set[bytes]) -> list[GroupPartitionReport]:
        """Return what needs notice in `rows`, and the other findings for the groups in `only`, or else for all."""
        found = [report async for report, _ in Paced(self.missed.findings()) if not only or report.group in only]
        found += [report for report in self._unread.reports if not only or report.group in only]
        for number, row in enumerate(rows, 1):
            if number % _ROWS_PER_YIELD == 0:
                await asyncio.sleep(0)
            if (report := row.report()) is not None:
                found.append(report)
        return found

    async def observe(self) -> None:
        """Sample the logs' ends and the groups' usage, and find unread partitions. Call it regularly, from one task."""
        counts, now_ms = _partition_counts(self._context.image()), self._context.wall_ms()
        replicas = await self._local_replicas(leaders_only=False)  # a follower may become the leader
        ends = ((key, replica.log_end_offset) for key, replica in replicas.items())
        async for _ in Paced(self._arrivals.sample(ends, counts, now_ms), TREND_PAUSE_SECONDS):
            pass
        await self.usage.update(replica.topic for replica in replicas.values())
        self._failures.sample(now_ms)
        await self._unread.update(await self._local_replicas(leaders_only=True), self._next_record)

    async def _next_record(self, partition: ServedPartition, offset: int) -> int | None:
        async with self._lock:
            self._reset_read_limits()
            with suppress(FlyqError):
                timestamp_ms, found = await self._timestamp_at(partition, max(offset, partition.log_start_offset))
                return None if timestamp_ms is None else found
        return None

    async def prune(self) -> None:
        """Free what is no longer needed. Call it regularly, from one task."""
        await self.starts.prune()
        await self.missed.prune()

    async def _measure(self, only: Set[bytes] | None = None) -> tuple[list[Lag], int]:
        positions, left_out = await self._positions(await self._local_replicas(leaders_only=True), only=only)
        positions = await _one_of_each_group_first(positions)
        self._reset_read_limits()
        remaining = iter(positions)
        rows: list[Lag] = []

        async def compute_rows() -> None:
            for number, item in enumerate(remaining):
                if (row := await self._compute_full_row(item)) is not None:
                    rows.append(row)
                if (number + 1) % (_ROWS_PER_YIELD // MAX_CONCURRENT_READS) == 0:
                    await asyncio.sleep(0)  # let other tasks run even if no row waits for a disk read

        await asyncio.gather(*(compute_rows() for _ in range(MAX_CONCURRENT_READS)))
        return rows, left_out

    async def lags_of_in_sync_replicas(self) -> dict[GroupPartition, int]:
        """Return the lag in records for all local in-sync replicas.

        Followers are included, so that a follower that becomes the leader already has a lag history. The lags of
        new groups are also recorded as a sample of their progress.
        """
        found, _ = await self._positions(await self._local_replicas(leaders_only=False), TREND_PAUSE_SECONDS)
        lags: dict[GroupPartition, int] = {}
        new_groups, of_new_groups = self.usage.new_groups, dict[bytes, dict[PartitionKey, int]]()
        async with self._lock:
            self._reset_read_limits()
            async for position in Paced(found, TREND_PAUSE_SECONDS):
                group, replica, offset, queue = position.group, position.partition, position.offset, position.queue
                records = offsets_behind(offset, replica.log_start_offset, replica.high_watermark)
                # Only the leader can tell whether the remaining offsets hold any records.
                if records and replica.has_transactions:
                    await asyncio.sleep(0)
                    if (row := await self._compute_row(group, replica, offset)) is not None:
                        records = row.records
                records = backlog(records, replica.high_watermark, queue).records
                lags[group, replica.topic, replica.id.partition] = records
                # A follower's assumed start can be far from the first commit, which would look like a loss.
                if position.assumed is None and new_groups.is_new(group, self._context.wall_ms()):
                    of_new_groups.setdefault(group, {})[replica.id] = records
        async for _ in Paced(new_groups.sample(of_new_groups, self._context.wall_ms()), TREND_PAUSE_SECONDS):
            pass
        return lags

    async def _positions(
        self, replicas: Mapping[PartitionKey, ServedPartition], pause_seconds: float = 0, only: Set[bytes] | None = None
    ) -> tuple[list[_Position], int]:
        """Return the first `MAX_ROWS` positions in these replicas by priority, and the number left out."""
        image = self._context.image()
        groups = image.groups
        if groups is None or not replicas:
            return [], 0
        shortlist, total = Shortlist(MAX_ROWS), 0
        ends = {key: replica.high_watermark async for key, replica in Paced(replicas.items())}
        for batch in group_batches(groups.partitions) if only is None else selected_batches(groups, only):
            for group_id, group in batch:
                count = sum(map(ends.__contains__, {*group.offsets, *owners_of(image, group)}))
                if count and group_id != DEAD_LETTER_GROUP:
                    total += count
                    shortlist.add(priority_of(group, _ranked_lag(group, ends)), group_id)
            await asyncio.sleep(pause_seconds)
        ranked = ((group_id, groups.partition_of(group_id).groups[group_id]) for group_id in shortlist.kept())
        positions = (it for group_id, group in ranked for it in self._positions_of(image, group_id, group, replicas))
        found = [item async for item in Paced(islice(positions, MAX_ROWS), pause_seconds)]
        return found, total - len(found)

    def _positions_of(
        self, image: MetadataImage, group_id: bytes, group: GroupState, replicas: Mapping[PartitionKey, ServedPartition]
    ) -> Iterator[_Position]:
        """Yield a group's committed offsets, and its assumed starts in the other partitions that it is assigned."""
        owners, now_ms = owners_of(image, group), self._context.wall_ms()
        usages = {} if group.share else self.usage.of(group_id, group, owners)
        is_gaining = self.usage.new_groups.is_gaining(group_id, now_ms)
        for key in filter(replicas.__contains__, dict.fromkeys([*group.offsets, *owners])):
            replica, usage = replicas[key], usages[key[0]] if usages else Usage.STOPPED
            watched = is_watched(group, key, now_ms, assigned=key in owners)
            is_running = len(group.members) > 0 if group.share else usage in (Usage.RUNNING, Usage.MANUAL)
            gaining = is_gaining and is_running
            if (entry := group.offsets.get(key)) is not None:
                may_restart = usage is Usage.USED_ONCE and may_be_restarting(group, now_ms)
                queue = queue_state(group.share, entry.share)
                position = _Position(group_id, replica, entry.offset, queue, watched, usage, may_restart)
                position.is_gaining, position.is_paused = gaining, is_key_paused(image, group.pauses, key)
                yield position
            elif replica.topic.startswith(SCHEDULES_PREFIX) and group_id == replica.topic.encode():
                end = replica.log_end_offset  # this group only elects a scheduler, and needs no record
                yield _Position(
                    group_id, replica, end, None, False, Usage.RUNNING, assumed=AssumedStart(end, looked_up=end)
                )
            elif (start := self.starts.get(group_id, key)) is not None:
                yield _Position(
                    group_id, replica, start.offset, None, watched, usage, assumed=start, is_gaining=gaining
                )

    async def _local_replicas(self, *, leaders_only: bool) -> dict[PartitionKey, ServedPartition]:
        """Return the local leader replicas if `leaders_only` is true, or else all local replicas in the ISR."""
        image, broker_id = self._context.image(), self._context.broker_id
        found: dict[PartitionKey, ServedPartition] = {}
        async for partition in Paced(list(self._context.partitions.partitions)):
            state = image.partition(partition.id)
            if state is not None and (state.leader == broker_id if leaders_only else broker_id in state.isr):
                found[(partition.id.topic_id, partition.id.partition)] = partition
        return found

    def _consumer_row(self, row: Lag, position: _Position) -> Lag | None:
        """Complete a consumer group's row. Return None if the group may or may not need the records in the log."""
        partition, offset, assumed = position.partition, position.offset, position.assumed
        if position.usage is not Usage.STOPPED:
            first = max(offset, partition.log_start_offset)
            if partition.has_transactions and row.records > 1:
                first += 1  # many clients stay before a marker, which may be much older than the next record
            most = self._arrivals.most_seconds(partition.id, first, self._context.wall_ms())
            row.usage = position.usage
            row.may_restart = position.may_restart
            row.wait_seconds = record_wait(row.age_seconds, row.stored_seconds, most)
        if assumed is not None:
            if not row.records and not assumed.is_certain(partition.log_start_offset):
                return None
            row.uncommitted = offset, partition.high_watermark
        elif position.watched and offset < partition.log_start_offset:
            row.deleted_offsets = self.missed.uncounted(partition, offset)
        if position.watched and row.records:
            row.retention_ratio = _retention_used(row.age_seconds, position)
        return row

    async def _compute_full_row(self, position: _Position) -> Lag | None:
        partition = position.partition
        end = partition.high_watermark
        row = await self._compute_row(position.group, partition, position.offset)
        if row is None:
            return None
        row.is_gaining = position.is_gaining
        row.is_beyond_end = position.offset > partition.log_end_offset
        if position.queue is None:
            row = self._consumer_row(row, position)
        else:
            row = await self._queue_row(row, position, position.queue, end)
        if row is not None and position.is_paused:
            row.is_paused, row.wait_seconds = True, 0.0
            if row.queue is not None:
                row.queue.due_jobs = row.queue.jobs.running
        return row

    async def _queue_row(self, row: Lag, position: _Position, state: ShareState, end: int) -> Lag:
        """Complete a queue's row, which so far describes its oldest unfinished job. `end` is the high watermark."""
        partition = position.partition
        wall_ms = self._context.wall_ms()
        delays = delays_of(state, wall_ms)
        state = with_scheduled(position.offset, replace(state, not_due=delays.not_due), wall_ms)
        if state.retrying:
            await asyncio.sleep(0)  # that may have read thousands of runs
        records, jobs = backlog(row.records, end, state)
        assert jobs is not None
        undelivered_jobs = records - state.unfinished
        delayed_jobs = await self._delayed_by_topic(partition, end - undelivered_jobs, end)
        due_jobs = records - state.dead - delays.not_due - delayed_jobs

        undelivered: Lag | None = row
        if state.next > position.offset:
            undelivered = await self._compute_row(position.group, partition, state.next)
        wait_seconds = _queue_wait(undelivered, delays.overdue_ms, partition)

        ratio = _retention_used(row.age_seconds, position) if records else 0.0
        unscheduled_age = row.age_seconds
        if state.scheduled:
            unscheduled = await self._compute_row(position.group, partition, state.first_unscheduled)
            unscheduled_age = None if unscheduled is None else unscheduled.age_seconds
        unscheduled_ratio = ratio
        if ratio > NOTICE_RATIO and unscheduled_age is not None and _is_due_in_time(row, position, state, wall_ms):
            unscheduled_ratio = _retention_used(unscheduled_age, position)

        failed_attempts = self._failures.failed_attempts(position.group, wall_ms)
        queue = QueueLag(jobs, due_jobs, unscheduled_age, unscheduled_ratio, failed_attempts)
        return replace(row, records=records, wait_seconds=wait_seconds, retention_ratio=ratio, queue=queue)

    async def _delayed_by_topic(self, partition: ServedPartition, first: int, end: int) -> int:
        """Return how many offsets from `first` up to `end` wait for `share.delay.ms`, or 0 if that is unknown."""
        if (delay_ms := partition.config.share_delay_ms) and first < end and self._reads_left > 0:
            self._reads_left -= 1
            with suppress(FlyqError, TimeoutError):
                async with asyncio.timeout_at(self._read_deadline):
                    found = await partition.offset_for_timestamp(max(0, self._context.wall_ms() - delay_ms + 1), False)
                # A batch from a wrong clock is due (Q18), and says nothing about the age of later ones.
                if found is not None and found[1] <= self._context.wall_ms() + partition.config.timestamp_tolerance_ms:
                    return offsets_behind(found[0], first, end)
        return 0

    async def _compute_row(self, group: bytes, partition: ServedPartition, offset: int) -> Lag | None:
        """Compute one row. Return None, rather than zero lag, if the partition's end offset is unknown."""
        try:
            end, stable = partition.latest_offset(committed=False), partition.last_stable_offset
        except FlyqError:
            return None
        offset = max(offset, partition.log_start_offset)
        if offset >= end:
            return Lag(group, partition.topic, partition.id.partition, 0, 0.0)
        try:
            timestamp_ms, search_end = await self._timestamp_at(partition, offset)
            if timestamp_ms is None and stable <= search_end < end:  # the group waits for an open transaction
                offset = search_end
                timestamp_ms, search_end = await self._read_timestamp(partition, Reader(committed=False), offset)
        except FlyqError:  # leadership moved or the log is damaged, so the lag in seconds is unknown
            timestamp_ms, search_end = None, offset
        if timestamp_ms is None and search_end >= end:  # the remaining offsets hold no records
            return Lag(group, partition.topic, partition.id.partition, 0, 0.0)
        is_found = timestamp_ms is not None
        if timestamp_ms is None and (remote := partition.remote_log) and (row := remote.object_at(search_end)):
            timestamp_ms = row.newest_ms(self._context.wall_ms())
        seconds = lag_seconds(end - offset, timestamp_ms, self._context.wall_ms())
        stored = self._arrivals.least_seconds(partition.id, search_end, self._context.wall_ms()) if is_found else 0.0
        return Lag(group, partition.topic, partition.id.partition, end - offset, seconds, stored_seconds=stored)

    async def _timestamp_at(self, partition: ServedPartition, offset: int) -> tuple[int | None, int]:
        """Return the first committed record's timestamp and offset from `offset` on, or None and the offset reached."""
        timestamp, search_end = self._timestamp_cache.pop((partition.id, offset), (None, offset))
        if timestamp is None:
            key = partition.id, partition.leader_epoch, offset
            timestamp, search_end = await self._read_timestamp(partition, Reader(), self._skip_cache.pop(key, offset))
            if timestamp is None and search_end > offset:
                self._skip_cache[key] = search_end
                if len(self._skip_cache) > MAX_CACHED_TIMESTAMPS:
                    del self._skip_cache[next(iter(self._skip_cache))]
        if timestamp is not None:
            self._timestamp_cache[(partition.id, offset)] = timestamp, search_end
            if len(self._timestamp_cache) > MAX_CACHED_TIMESTAMPS:
                del self._timestamp_cache[next(iter(self._timestamp_cache))]
        return timestamp, search_end

    async def _read_timestamp(self, partition: ServedPartition, reader: Reader, offset: int) -> tuple[int | None, int]:
        for attempt in range(MAX_EMPTY_BATCHES):
            if self._reads_left <= 0 or offset >= reader.end(partition):
                break
            deadline = self._read_deadline
            if offset < partition.local_start_offset:
                if self._remote_reads_left <= 0:
                    break
                self._remote_reads_left -= 1
                deadline = min(deadline, asyncio.get_running_loop().time() + REMOTE_READ_SECONDS)
            self._reads_left -= 1
            if attempt:
                await asyncio.sleep(0)  # let other tasks run during a long aborted transaction
            # Read a single batch at first, without leader epoch checks.
            size = _SKIP_BYTES if attempt else 1
            try:
                async with asyncio.timeout_at(deadline):
                    result = await read_visible(self._pacer, partition, reader, offset, size, partition.leader_epoch)
            except TimeoutError:
                break
            if not len(result.data):
                break
            found, offset = await find_first_timestamp(result.data, offset)
            if found is not None:
                return found, offset - 1
        return None, offset


async def _one_of_each_group_first(positions: list[_Position]) -> list[_Position]:
    """Move each group's greatest lag to the front, so that the limits on reads leave no group without an age."""
    first: list[_Position] = []
    others: list[_Position] = []
    for number, position in enumerate(positions, 1):  # a group's positions are adjacent
        if not first or first[-1].group != position.group:
            first.append(position)
        elif _behind(position) > _behind(first[-1]):
            others.append(first[-1])
            first[-1] = position
        else:
            others.append(position)
        if number % _ROWS_PER_YIELD == 0:
            await asyncio.sleep(0)
    return first + others


def _partition_counts(image: MetadataImage) -> dict[int, int]:
    return {topic_id: len(topic.partitions) for topic_id, topic in image.topics_by_id.items()}


def _queue_wait(undelivered: Lag | None, overdue_ms: int, partition: ServedPartition) -> float | None:
    """Return how long a job has been due: a retry that is `overdue_ms` late, or the first undelivered job."""
    if undelivered is None:
        return None
    delay_ms = partition.config.share_delay_ms
    # `share.delay.ms` counts from a job's timestamp, unless that is beyond the tolerance (Q18).
    tolerance_ms = partition.config.timestamp_tolerance_ms if delay_ms else 0
    age_seconds = record_wait(undelivered.age_seconds, undelivered.stored_seconds - tolerance_ms / 1000)
    if age_seconds is None:
        return None
    return max(overdue_ms / 1000, age_seconds - delay_ms / 1000)


def _behind(position: _Position) -> int:
    return position.partition.high_watermark - max(position.offset, position.partition.log_start_offset)


def _is_due_in_time(row: Lag, position: _Position, queue: ShareState, now_ms: int) -> bool:
    """Return whether a queue's oldest job only waits for a due time that `retention.ms` allows."""
    expiry_ms = position.partition.config.expiry_ms
    if not queue.scheduled or expiry_ms is None or row.age_seconds is None:
        return False
    due_ms = first_due_ms(position.offset, queue)
    return due_ms is not None and row.age_seconds * 1000 + due_ms - now_ms < expiry_ms


def _retention_used(age_seconds: float | None, position: _Position) -> float:
    partition = position.partition
    offset = max(position.offset, partition.log_start_offset)
    return retention_ratio(partition.config, partition, offset, (age_seconds or 0) * 1000)


def _ranked_lag(group: GroupState, ends: Mapping[PartitionKey, int]) -> int:
    """Return the group's lag in records, unless its priority does not depend on that."""
    if not (len(group.members) or group.share):
        return 0
    return sum(max(0, ends.get(key, 0) - entry.offset) for key, entry in group.offsets.items())
