"""Reads a dead-letter topic, and which of its letters are waiting."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Any

from flyq.client.consumer.bounded import BoundedRead, current_ends
from flyq.client.records import ConsumerRecord
from flyq.dead_letters.letter import Letter
from flyq.dead_letters.plan import PartitionPlan
from flyq.dead_letters.replays import LetterSummary, needing_content
from flyq.model.dead_letters import DEAD_LETTER_GROUP, Settled, decode_settled, fingerprint
from flyq.model.errors import OffsetOutOfRange, UnknownGroup, UnknownPartition, UnknownTopic
from flyq.model.ids import TopicPartition
from flyq.model.limits import CLOCK_SKEW_MS, KIB, MAX_DECOMPRESSED_BYTES, MIB

if TYPE_CHECKING:
    from flyq.client.api import Client
    from flyq.client.consumer.consumer import Consumer

READ_AHEAD_BYTES = 16 * MIB
_MAX_GAP = 1_000
"""Reading this many unwanted letters costs about as much as a seek."""


class LetterReader:
    """`warn` is told of delays, and of records that are deleted during a read."""

    def __init__(self, client: Client, warn: Callable[[str], None]) -> None:
        self.client, self.warn = client, warn

    async def stored_state(self, tps: Sequence[TopicPartition]) -> dict[TopicPartition, Settled]:
        found = await self.client.admin.group_offsets(DEAD_LETTER_GROUP)
        return {
            tp: decode_settled(found[tp].offset, found[tp].metadata.encode(errors="replace"))
            if tp in found
            else Settled()
            for tp in tps
        }

    async def scan(
        self,
        topic: str,
        select: Callable[[Letter], bool],
        *,
        for_replay: bool = False,
        has_key: Callable[[ConsumerRecord], Awaitable[bool]] | None = None,
    ) -> list[PartitionPlan]:
        """Call `select` for each waiting letter, by partition and offset, and return plans with the selected ones.

        `has_key` sets `Letter.has_key`.
        """
        [description] = (await self.client.admin.describe_topics([topic])).values()
        tps = sorted(TopicPartition(topic, each.partition) for each in description.partitions)
        stored, plans = await self.stored_state(tps), []
        async with self._consumer() as consumer:
            ends, starts = await current_ends(consumer, tps, self.warn), await consumer.beginning_offsets(tps)
            for tp in tps:
                start = max(starts[tp], stored[tp].offset)
                plans.append(plan := PartitionPlan(tp, stored[tp], start))
                async for record in self.read_range(consumer, tp, start, ends[tp]):
                    if not plan.add(record.offset, record.timestamp):
                        continue
                    letter = Letter.of(record)
                    if has_key is not None:
                        letter = letter._replace(has_key=await has_key(record))
                    if selected := select(letter):
                        plan.selected.append(record.offset)
                    if for_replay:
                        plan.letters.append(LetterSummary.of(letter, selected))
        unknown = needing_content([summary for plan in plans for summary in plan.letters])
        async for summary, letter in self.read_letters(topic, unknown):
            if (found := await self.content_of(letter)) is not None:
                timestamp = None if found is letter.record else found.timestamp
                summary.content = fingerprint("", timestamp, found.key, found.value)
        return plans

    async def read_letters(
        self, topic: str, summaries: Sequence[LetterSummary]
    ) -> AsyncIterator[tuple[LetterSummary, Letter]]:
        """Yield letters in the given order, with bounded memory. Those that compaction has removed are left out."""
        start = size = 0
        for end, last in enumerate(summaries, 1):
            size += last.size + KIB
            if size >= READ_AHEAD_BYTES or end == len(summaries):
                records = await self._read_positions(topic, {(it.partition, it.offset) for it in summaries[start:end]})
                for summary in summaries[start:end]:
                    if (record := records.pop((summary.partition, summary.offset), None)) is not None:
                        yield summary, Letter.of(record)
                start, size = end, 0

    async def _read_positions(
        self, topic: str, positions: set[tuple[int, int]]
    ) -> dict[tuple[int, int], ConsumerRecord]:
        ranges: list[tuple[int, int, int]] = []
        for partition, offset in sorted(positions):
            near = ranges and ranges[-1][0] == partition and offset - ranges[-1][2] <= _MAX_GAP
            ranges.append((partition, ranges.pop()[1] if near else offset, offset + 1))
        async with self._consumer() as consumer:
            return {
                (partition, record.offset): record
                for partition, start, end in ranges
                async for record in self.read_range(consumer, TopicPartition(topic, partition), start, end, strict=True)
                if (partition, record.offset) in positions
            }

    async def read_range(
        self, consumer: Consumer, tp: TopicPartition, start: int, end: int, *, strict: bool = False
    ) -> AsyncIterator[ConsumerRecord]:
        """Yield the committed records from `start` to `end` (exclusive), skipping those that are deleted meanwhile.

        Raises `FlyqError` if `tp` is unavailable. With `strict`, for selected letters, so does a deletion.
        """
        if start >= end:
            return
        await consumer.assign([tp])

        def read_from(offset: int) -> BoundedRead:
            idle_ms = self.client.settings.request_timeout_ms
            return BoundedRead(consumer, {tp: offset}, {tp: end}, warn=self.warn, max_idle_ms=idle_ms)

        read = read_from(start)
        while not read.is_done:
            try:
                records = await read.poll()
            except OffsetOutOfRange as error:
                if strict or (low := (await consumer.beginning_offsets([tp]))[tp]) <= read.positions[tp]:
                    raise OffsetOutOfRange(f"records of {tp} were deleted meanwhile; run the command again") from error
                self.warn(f"the records of {tp} before offset {low} were deleted meanwhile")
                consumer.seek(tp, low)  # clears the error, even if nothing remains to be read
                read = read_from(low)
                continue
            for record in records:
                yield record

    async def read_one(self, tp: TopicPartition, offset: int) -> ConsumerRecord | None:
        """Return the record at an offset, or None if there is none."""
        async with self._consumer(max_partition_fetch_bytes=KIB) as consumer:
            try:
                if not (await consumer.beginning_offsets([tp]))[tp] <= offset < (await consumer.end_offsets([tp]))[tp]:
                    return None
            except (UnknownTopic, UnknownPartition):
                return None
            found = [record async for record in self.read_range(consumer, tp, offset, offset + 1)]
        return found[0] if found else None

    async def content_of(self, letter: Letter) -> ConsumerRecord | None:
        """Return the record to replay, or None if it is gone.

        A broker's letter lacks the record's headers and, by default, its key and value, so the source topic is read.
        """
        copy, failure, original = letter.record, letter.failure, None
        if not failure.by_broker:
            return copy
        if failure.source_topic and failure.source_partition is not None and failure.source_offset is not None:
            source = TopicPartition(failure.source_topic, failure.source_partition)
            original = await self.read_one(source, failure.source_offset)
        # A recreated topic has another record at that offset.
        if copy.key is None and copy.value is None:
            return original if original and original.timestamp <= copy.timestamp + CLOCK_SKEW_MS else None
        return original if original and (original.key, original.value) == (copy.key, copy.value) else copy

    def _consumer(self, **settings: Any) -> Consumer:
        consumer: Consumer = self.client.consumer(
            auto_offset_reset="none", max_decompressed_bytes=MAX_DECOMPRESSED_BYTES, **settings
        )
        return consumer


async def groups_by_topic(client: Client, *, raise_errors: bool = False) -> dict[str | None, set[bytes]]:
    """Return the groups that subscribe to each topic or have offsets in it, as far as the user may describe them.

    With `raise_errors`, a listed group that cannot be described raises its `FlyqError`.
    """
    found: dict[str | None, set[bytes]] = {}
    names = [listing.group for listing in await client.admin.list_groups() if listing.group != DEAD_LETTER_GROUP]
    for group in (await client.admin.describe_groups(names, raise_errors=False)).values() if names else ():
        if raise_errors and group.error is not None and not isinstance(group.error, UnknownGroup):
            raise group.error
        for topic in (*(tp.topic for tp in group.offsets), *(name for it in group.members for name in it.topics)):
            found.setdefault(topic, set()).add(group.group)
    return found
