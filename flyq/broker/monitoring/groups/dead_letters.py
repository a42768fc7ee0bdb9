"""Counts the waiting dead letters in the partitions that this broker leads.

Applications need not register their dead-letter topics: a partition is recognized by the headers of its first record,
which is read once. Its batch headers are then counted incrementally, so that transaction markers are left out.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from flyq.broker.monitoring.series import Series
from flyq.broker.services.context import LogContext
from flyq.broker.services.reads.read_pacer import ReadPacer
from flyq.broker.services.reads.visible_reads import Reader, read_visible
from flyq.broker.services.served_partitions import ServedPartition
from flyq.host.concurrency.pacing import Paced
from flyq.host.concurrency.tasks import reporting_failures, start_loop
from flyq.host.filesystem import Buffer
from flyq.metadata.image.group_image import OffsetEntry
from flyq.model.dead_letters import DEAD_LETTER_GROUP, ORIGIN_HEADERS, Settled, decode_settled, merge_waiting
from flyq.model.errors import CorruptBatch, CorruptLog, FlyqError, UnsupportedCodec
from flyq.model.ids import PartitionId
from flyq.model.limits import KIB
from flyq.model.messages.history import WaitingDeadLetters
from flyq.model.names import is_internal
from flyq.model.reports.retention_notice import retention_ratio
from flyq.records.decoding import budget
from flyq.records.decoding.slices import open_slices
from flyq.records.header import check_batch, iter_headers
from flyq.telemetry.exposition import Snapshot

_log = logging.getLogger("flyq.broker")

WAIT_SECONDS = 0.5
"""How long a report waits for the counting. After that, it uses earlier counts and the counting continues."""
MAX_COUNTING_READS = 16
"""The limit per partition and refresh. The offsets that remain are assumed to hold one letter each."""
RETENTION_WAIT_SECONDS = 2.0
"""How long retention waits for the counting, after which the same assumption applies."""
_READ_BYTES = 256 * KIB


@dataclass
class _Count:
    """The waiting letters below `position`. It is valid while `version` is unchanged."""

    version: tuple[int, ...]
    position: int
    letters: int = 0
    oldest_at_ms: int | None = None
    oldest_offset: int = 0


class DeadLetterMonitor:
    """Call `refresh`, then `topics` or `snapshots`. `by_topic` merges each topic's partitions in the metrics."""

    def __init__(self, context: LogContext, *, by_topic: bool = False) -> None:
        self._context = context
        self._by_topic = by_topic
        self._pacer = ReadPacer()
        self._holds_letters: dict[PartitionId, bool] = {}
        self._counts: dict[PartitionId, _Count] = {}
        self._rows: dict[PartitionId, WaitingDeadLetters] = {}
        self._removed: Counter[int] = Counter()
        """The waiting letters that retention has removed, by topic ID."""
        self._removed_until: dict[PartitionId, int] = {}
        """Prevents counting letters again if their deletion is delayed."""
        self._task: asyncio.Task[None] | None = None

    async def refresh(self) -> None:
        if self._task is None or self._task.done():
            self._task = start_loop("flyq-dead-letters", self._count_all)
        await asyncio.wait([self._task], timeout=WAIT_SECONDS)

    def stop(self) -> None:
        if self._task is not None:
            self._task.cancel()

    def topics(self) -> list[WaitingDeadLetters]:
        return merge_waiting(self._rows.values())

    def snapshots(self) -> Iterator[Snapshot]:
        waiting = Series("flyq_dead_letters_waiting", self._by_topic)
        oldest = Series("flyq_dead_letters_oldest_seconds", self._by_topic)
        retention = Series("flyq_dead_letters_retention_ratio", self._by_topic)
        removed = Series("flyq_dead_letters_removed_total")
        for partition, row in self._rows.items():
            labels = row.topic, str(partition.partition)
            waiting.add(labels, row.waiting)
            oldest.add(labels, row.oldest_ms / 1000)
            retention.add(labels, row.retention_ratio)
        # The counter starts at 0 with the first letter, so that Prometheus sees its first increase.
        for topic_id in {*self._removed, *(partition.topic_id for partition in self._rows)}:
            if (topic := self._context.image().topic_by_id(topic_id)) is None:
                del self._removed[topic_id]
            else:
                removed.add((topic.name,), self._removed[topic_id])
        yield from (series.snapshot() for series in (waiting, oldest, retention, removed))

    async def before_retention(self, partition_id: PartitionId, end: int) -> Callable[[], None]:
        """Count the waiting letters below `end`. Return a function to call when retention removes them."""
        partition = self._context.partitions.local(partition_id)
        entries, count, settled = self._entries(), None, Settled()
        # Retention must continue even if the log cannot be read.
        with reporting_failures("flyq-dead-letters"), suppress(FlyqError, TimeoutError):
            async with asyncio.timeout(RETENTION_WAIT_SECONDS):
                tracked = any(topic_id == partition.id.topic_id for topic_id, _ in entries)
                if tracked or await self._is_recognized(partition):
                    settled = _settled(entries.get(partition.id))
                    start = max(settled.offset, partition.log_start_offset, self._removed_until.get(partition.id, 0))
                    count = _Count((), start)
                    while count.position < min(end, partition.last_stable_offset):
                        await self._count_more(partition, count, settled, end)
        letters = 0 if count is None else count.letters + settled.count_waiting(count.position, end, settled.newest_ms)
        return partial(self._report_removed, partition, end, letters)

    def _report_removed(self, partition: ServedPartition, end: int, letters: int) -> None:
        if letters:
            self._removed[partition.id.topic_id] += letters
            self._removed_until[partition.id] = end
            _log.warning(
                "retention removed %d waiting dead letters from %s-%d",
                letters,
                partition.topic,
                partition.id.partition,
                extra={"fields": {"event": "dead_letters_removed"}},
            )

    def _entries(self) -> dict[tuple[int, int], OffsetEntry]:
        groups = self._context.image().groups
        group = None if groups is None else groups.group(DEAD_LETTER_GROUP)
        return {} if group is None else dict(group.offsets.items())

    async def _count_all(self) -> None:
        led = await self._led_partitions()
        for cache in (self._holds_letters, self._counts, self._rows, self._removed_until):
            for moved in cache.keys() - led.keys():
                del cache[moved]
        entries = self._entries()
        tracked = {topic_id for topic_id, _ in entries}
        candidates = [p for p in led.values() if p.id.topic_id in tracked or self._holds_letters.get(p.id, True)]
        # Short logs come first, because they are the likeliest to hold dead letters.
        for partition in sorted(candidates, key=lambda p: p.high_watermark - p.log_start_offset):
            with suppress(FlyqError):  # leadership is moving, or the log is damaged; other metrics report that
                if partition.id.topic_id in tracked or await self._is_recognized(partition):
                    entry = entries.get((partition.id.topic_id, partition.id.partition))
                    self._rows[partition.id] = await self._count(partition, entry)

    async def _led_partitions(self) -> dict[PartitionId, ServedPartition]:
        """Return the partitions with records that this broker leads."""
        image, led = self._context.image(), {}
        async for partition in Paced(list(self._context.partitions.partitions)):
            state = image.partition(partition.id)
            leads = state is not None and state.leader == self._context.broker_id
            if leads and partition.high_watermark > partition.log_start_offset and not is_internal(partition.topic):
                led[partition.id] = partition
        return led

    async def _is_recognized(self, partition: ServedPartition) -> bool:
        # A tiered partition is recognized by its first local record, if it has one, which needs no download.
        start = partition.log_start_offset
        local_start = max(start, partition.local_start_offset)
        if await self._starts_with_letter(partition, local_start):
            return True
        return start < local_start and await self._starts_with_letter(partition, start)

    async def _starts_with_letter(self, partition: ServedPartition, offset: int) -> bool:
        try:
            while partition.id not in self._holds_letters:
                data = await self._read(partition, Reader(committed=False), offset, 1)
                if not len(data):
                    return False
                _, header = next(iter_headers(data))
                offset = header.next_offset
                if header.record_count:
                    self._holds_letters[partition.id] = await budget.run(None, partial(_starts_with_letter, data))
        except (CorruptBatch, CorruptLog, UnsupportedCodec):
            self._holds_letters[partition.id] = False
        return self._holds_letters[partition.id]

    async def _count(self, partition: ServedPartition, entry: OffsetEntry | None) -> WaitingDeadLetters:
        settled = _settled(entry)
        start, end = max(settled.offset, partition.log_start_offset), partition.latest_offset(committed=True)
        version = (partition.leader_epoch, start, 0 if entry is None else entry.index)
        count = self._counts.get(partition.id)
        if count is None or count.version != version:
            count = self._counts[partition.id] = _Count(version, start)
        for _ in range(MAX_COUNTING_READS):
            if count.position >= end:
                break
            await self._count_more(partition, count, settled, end)
        age_ms = 0 if count.oldest_at_ms is None else max(0, self._context.wall_ms() - count.oldest_at_ms)
        uncounted = settled.count_waiting(count.position, end, settled.newest_ms)
        ratio = retention_ratio(partition.config, partition, count.oldest_offset, age_ms) if count.letters else 0.0
        return WaitingDeadLetters(partition.topic, count.letters + uncounted, age_ms, ratio)

    async def _count_more(self, partition: ServedPartition, count: _Count, settled: Settled, end: int) -> None:
        """Advance `count` by one read, at most to `end`."""
        for _, header in iter_headers(await self._read(partition, Reader(), count.position, _READ_BYTES)):
            first, count.position = max(count.position, header.base_offset), min(end, header.next_offset)
            waiting = settled.count_waiting(first, count.position, header.max_timestamp)
            count.letters += min(waiting, header.record_count)
            if count.letters and count.oldest_at_ms is None:
                count.oldest_at_ms, count.oldest_offset = header.max_timestamp, first

    async def _read(self, partition: ServedPartition, reader: Reader, offset: int, max_bytes: int) -> Buffer:
        await asyncio.sleep(0)  # a read from memory would not yield
        return (await read_visible(self._pacer, partition, reader, offset, max_bytes, partition.leader_epoch)).data


def _settled(entry: OffsetEntry | None) -> Settled:
    return Settled() if entry is None else decode_settled(entry.offset, entry.metadata)


def _starts_with_letter(data: Buffer) -> bool:
    header = check_batch(data, 0, len(data))
    with open_slices(memoryview(data)[: header.size], header) as slices:
        return any(name in ORIGIN_HEADERS for name, _ in next(slices.records()).headers)
