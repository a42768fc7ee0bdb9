"""Replays or discards letters. One transaction writes some records and marks their letters as settled.

All commands for a topic use one transactional ID. Each fences the earlier ones and only then checks the stored state,
so two cannot settle the same letter or overwrite each other's progress.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

from flyq.cli.common.output import note
from flyq.cli.dead_letters.letter import Letter, own_headers
from flyq.cli.dead_letters.plan import PartitionPlan
from flyq.cli.dead_letters.reading import content_of, read_range, scan, stored_state
from flyq.client.records import ConsumerRecord
from flyq.model.dead_letters import DEAD_LETTER_GROUP
from flyq.model.errors import FencedProducer
from flyq.model.limits import KIB

if TYPE_CHECKING:
    from flyq.client.api import Client
    from flyq.client.consumer.consumer import Consumer

TRANSACTION_RECORDS = 500
_TRANSACTION_BYTES = 256 * KIB
"""Small enough to commit within the transaction timeout under a low quota."""


class Destination(NamedTuple):
    """Where to replay: `topic`, or else each letter's source. `partition_counts` has the topics that exist."""

    topic: str | None
    partition_counts: Mapping[str, int]


class _Send(NamedTuple):
    topic: str
    partition: int | None
    record: ConsumerRecord


class Settler:
    """Replays to `destination`, or discards if it is None. `left` counts the letters that cannot be replayed."""

    def __init__(self, client: Client, topic: str, destination: Destination | None) -> None:
        self.settled = 0
        self.left = 0
        self.in_flight = ""
        """The IDs in the open transaction, for finding a record that the destination rejects."""
        self._client = client
        self._topic = topic
        self._destination = destination

    async def rehearse(self, plans: Sequence[PartitionPlan]) -> None:
        """Count as `run` would, without writing."""
        async with self._client.consumer(auto_offset_reset="none") as reader:
            for plan in plans:
                async for offsets, _ in self._steps(reader, plan):
                    self.settled += len(offsets)

    async def run(self, plans: Sequence[PartitionPlan]) -> None:
        try:
            await self._run(plans)
        except FencedProducer:
            raise FencedProducer(
                f"another replay or discard of {self._topic} has started; run this one again when it has ended"
            ) from None

    async def _run(self, plans: Sequence[PartitionPlan]) -> None:
        client, tps = self._client, [plan.tp for plan in plans]
        committer = client.consumer(
            partitions=tps, group_id=DEAD_LETTER_GROUP, enable_auto_commit=False, auto_offset_reset="earliest"
        )
        committer.stores_start_offsets = False
        async with client.producer(transactional_id=f"{DEAD_LETTER_GROUP.decode()}.{self._topic}") as producer:
            async with producer.transaction():
                pass  # fences the earlier commands
            async with committer, client.consumer(auto_offset_reset="none") as reader:
                committer.pause()
                for plan in await self._up_to_date(plans):
                    async for offsets, sends in self._steps(reader, plan):
                        self.in_flight = f"{plan.tp.partition}:{offsets[0]} to {plan.tp.partition}:{offsets[-1]}"
                        async with producer.transaction() as transaction:
                            transaction.add_offsets(committer, {plan.tp: plan.settle(offsets)})
                            for topic, partition, record in sends:
                                await producer.send(
                                    topic,
                                    record.value,
                                    key=record.key,
                                    headers=own_headers(record),
                                    partition=partition,
                                )
                        self.settled += len(offsets)
                        self.in_flight = ""

    async def _up_to_date(self, plans: Sequence[PartitionPlan]) -> Sequence[PartitionPlan]:
        """Leave out the letters that another command has settled since the scan."""
        stored = await stored_state(self._client, [plan.tp for plan in plans])
        if all(plan.stored == stored[plan.tp] for plan in plans):
            return plans
        selected = {(plan.tp.partition, offset) for plan in plans for offset in plan.selected}
        return await scan(self._client, self._topic, lambda it: (it.record.partition, it.record.offset) in selected)

    async def _steps(self, reader: Consumer, plan: PartitionPlan) -> AsyncIterator[tuple[list[int], list[_Send]]]:
        """Yield the offsets to settle and the records to send in each transaction."""
        if not plan.selected:
            return
        if self._destination is None:
            yield plan.selected, []
            return
        selected, size = set(plan.selected), 0
        sends: dict[int, _Send] = {}
        async for record in read_range(self._client, reader, plan.tp, plan.selected[0], plan.selected[-1] + 1):
            if record.offset not in selected:
                continue
            letter = Letter.of(record)
            send = await self._route(letter, self._destination)
            if isinstance(send, str):
                note(f"flyq: warning: {letter.id} stays waiting: {send}")
                self.left += 1
                continue
            sends[record.offset] = send
            fields = send.record.key, send.record.value, *(value for _, value in own_headers(send.record))
            size += sum(len(field or b"") for field in fields)
            if len(sends) >= TRANSACTION_RECORDS or size >= _TRANSACTION_BYTES:
                yield list(sends), list(sends.values())
                sends, size = {}, 0
        if sends:
            yield list(sends), list(sends.values())

    async def _route(self, letter: Letter, destination: Destination) -> _Send | str:
        """Return what to send for a letter, or why it cannot be replayed."""
        topic, partition = destination.topic or letter.source_topic, letter.source_partition
        if topic is None:
            return "it does not name its source topic; use --to"
        if topic not in destination.partition_counts:
            return f"there is no topic {topic!r} that this user may write; create it, allow `write`, or use --to"
        if (record := await content_of(self._client, letter)) is None:
            return f"it has no copy of the record, which is no longer in {letter.source_topic}"
        # The first producer may have had another partitioner, so the key alone does not give the partition.
        if topic != letter.source_topic or (partition or 0) >= destination.partition_counts[topic]:
            partition = None
        return _Send(topic, partition, record)
