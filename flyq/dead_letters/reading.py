"""Reads a dead-letter topic, and which of its letters are waiting."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Any

from flyq.client.consumer.bounded import BoundedRead, current_ends
from flyq.client.records import ConsumerRecord
from flyq.dead_letters.letter import Letter
from flyq.model.dead_letters import DEAD_LETTER_GROUP, Settled, decode_settled, original_or_copy
from flyq.model.errors import OffsetOutOfRange, UnknownPartition, UnknownTopic
from flyq.model.ids import TopicPartition
from flyq.model.limits import KIB, MAX_DECOMPRESSED_BYTES

if TYPE_CHECKING:
    from flyq.client.api import Client
    from flyq.client.consumer.consumer import Consumer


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
        self, topic: str, visit: Callable[[Letter], object], has_key: Callable[[ConsumerRecord], Awaitable[bool]] | None
    ) -> None:
        """Call `visit` for each waiting letter, by partition and offset. `has_key` sets `Letter.has_key`."""
        [description] = (await self.client.admin.describe_topics([topic])).values()
        tps = sorted(TopicPartition(topic, each.partition) for each in description.partitions)
        stored = await self.stored_state(tps)
        async with self._consumer() as consumer:
            ends, starts = await current_ends(consumer, tps, self.warn), await consumer.beginning_offsets(tps)
            for tp in tps:
                async for record in self.read_range(consumer, tp, max(starts[tp], stored[tp].offset), ends[tp]):
                    if stored[tp].is_waiting(record.offset, record.timestamp):
                        visit(Letter.of(record)._replace(has_key=has_key is not None and await has_key(record)))

    async def read_range(
        self, consumer: Consumer, tp: TopicPartition, start: int, end: int
    ) -> AsyncIterator[ConsumerRecord]:
        """Yield the committed records from `start` to `end` (exclusive), skipping those that are deleted meanwhile.

        Raises `FlyqError` if `tp` is unavailable.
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
                if (low := (await consumer.beginning_offsets([tp]))[tp]) <= read.positions[tp]:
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
        """Return the record that failed, or None if it is gone. For a broker's letter, the source topic is read."""
        copy, failure, original = letter.record, letter.failure, None
        if not failure.by_broker:
            return copy
        if failure.source_topic and failure.source_partition is not None and failure.source_offset is not None:
            source = TopicPartition(failure.source_topic, failure.source_partition)
            original = await self.read_one(source, failure.source_offset)
        return original_or_copy(original, copy)

    def _consumer(self, **settings: Any) -> Consumer:
        consumer: Consumer = self.client.consumer(
            auto_offset_reset="none", max_decompressed_bytes=MAX_DECOMPRESSED_BYTES, **settings
        )
        return consumer
