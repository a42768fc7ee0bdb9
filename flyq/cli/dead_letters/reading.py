"""Reads a dead-letter topic, and which of its letters are waiting."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Sequence
from typing import TYPE_CHECKING

from flyq.cli.common.output import note
from flyq.cli.common.topic_names import find_partitions
from flyq.cli.dead_letters.letter import Letter
from flyq.cli.dead_letters.plan import PartitionPlan
from flyq.client.records import ConsumerRecord
from flyq.model.dead_letters import DEAD_LETTER_GROUP, Settled, decode_settled
from flyq.model.errors import OffsetOutOfRange, RequestTimedOut, UnknownPartition, UnknownTopic
from flyq.model.ids import TopicPartition
from flyq.model.limits import KIB

if TYPE_CHECKING:
    from flyq.client.api import Client
    from flyq.client.consumer.consumer import Consumer

_POLL_MS = 200
_MAX_CLOCK_SKEW_MS = 60_000


async def stored_state(client: Client, tps: Sequence[TopicPartition]) -> dict[TopicPartition, Settled]:
    found = await client.admin.group_offsets(DEAD_LETTER_GROUP)
    return {
        tp: decode_settled(found[tp].offset, found[tp].metadata.encode(errors="replace")) if tp in found else Settled()
        for tp in tps
    }


async def scan(client: Client, topic: str, select: Callable[[Letter], bool]) -> list[PartitionPlan]:
    """Call `select` for each waiting letter, by partition and offset, and return plans with the selected ones."""
    tps = await find_partitions(client, [topic], None, regex=False)
    stored, plans = await stored_state(client, tps), []
    async with client.consumer(auto_offset_reset="none") as consumer:
        starts, ends = await consumer.beginning_offsets(tps), await consumer.end_offsets(tps)
        for tp in tps:
            start = max(starts[tp], stored[tp].offset)
            plans.append(plan := PartitionPlan(tp, stored[tp], start))
            async for record in read_range(client, consumer, tp, start, ends[tp]):
                if plan.add(record.offset, record.timestamp) and select(Letter.of(record)):
                    plan.selected.append(record.offset)
    return plans


async def read_range(
    client: Client, consumer: Consumer, tp: TopicPartition, start: int, end: int
) -> AsyncIterator[ConsumerRecord]:
    """Yield the committed records from `start` to `end` (exclusive). Raises `FlyqError` if `tp` is unavailable."""
    if start >= end:
        return
    await consumer.assign([tp])
    consumer.seek(tp, start)
    idle_ms, position = 0, start
    while position < end:
        try:
            records = (await consumer.getmany(timeout_ms=_POLL_MS)).get(tp, [])
        except OffsetOutOfRange as error:
            raise OffsetOutOfRange(f"records of {tp} were deleted meanwhile; run the command again") from error
        for record in records:
            if record.offset < end:
                yield record
        before, position = position, await consumer.position(tp)
        idle_ms = idle_ms + _POLL_MS if position == before else 0
        if idle_ms > client.settings.request_timeout_ms:
            # A quota can delay a fetch for longer than any timeout. This request fails if the leader is unavailable.
            if (await consumer.end_offsets([tp]))[tp] < end:
                raise RequestTimedOut(f"{tp} could not be read at offset {position} within --timeout")
            note(f"flyq: warning: still reading {tp} at offset {position}; a quota or a slow link may be the cause")
            idle_ms = 0


async def read_one(client: Client, tp: TopicPartition, offset: int) -> ConsumerRecord | None:
    """Return the record at an offset, or None if there is none."""
    async with client.consumer(auto_offset_reset="none", max_partition_fetch_bytes=KIB) as consumer:
        try:
            if not (await consumer.beginning_offsets([tp]))[tp] <= offset < (await consumer.end_offsets([tp]))[tp]:
                return None
        except (UnknownTopic, UnknownPartition):
            return None
        found = [record async for record in read_range(client, consumer, tp, offset, offset + 1)]
    return found[0] if found else None


async def content_of(client: Client, letter: Letter) -> ConsumerRecord | None:
    """Return the record to replay, or None if it is gone.

    A broker's letter lacks the record's headers and, by default, its key and value, so the source topic is read.
    """
    copy, original = letter.record, None
    if not letter.by_broker:
        return copy
    if letter.source_topic and letter.source_partition is not None and letter.source_offset is not None:
        source = TopicPartition(letter.source_topic, letter.source_partition)
        original = await read_one(client, source, letter.source_offset)
    # A recreated topic has another record at that offset.
    if copy.key is None and copy.value is None:
        return original if original and original.timestamp <= copy.timestamp + _MAX_CLOCK_SKEW_MS else None
    return original if original and (original.key, original.value) == (copy.key, copy.value) else copy
