"""Replays or discards letters. One transaction writes some records and marks their letters as settled.

All commands for a topic use one transactional ID. Each fences the earlier ones and only then checks the stored state,
so two cannot settle the same letter or overwrite each other's progress.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from typing import NamedTuple, TypeAlias

from flyq.client.records import OffsetAndMetadata
from flyq.dead_letters.letter import Letter, own_headers
from flyq.dead_letters.plan import PartitionPlan
from flyq.dead_letters.reading import LetterReader
from flyq.dead_letters.replays import Destination, Replay, failed_groups, plan_replays
from flyq.host.clock import SystemClock
from flyq.model.dead_letters import DEAD_LETTER_GROUP, replay_headers
from flyq.model.errors import FencedProducer, FlyqError
from flyq.model.ids import TopicPartition
from flyq.model.inputs.typed_names import id_text
from flyq.model.limits import KIB
from flyq.records.message import Headers

TRANSACTION_RECORDS = 500
_TRANSACTION_BYTES = 256 * KIB
"""Small enough to commit within the transaction timeout under a low quota."""


class _Send(NamedTuple):
    topic: str
    partition: int | None
    key: bytes | None
    value: bytes | None
    headers: Headers
    timestamp: int | None


_Offsets: TypeAlias = dict[PartitionPlan, list[int]]


class Settler:
    """Replays to `destination`, or discards if it is None. `left` counts the letters that cannot be replayed."""

    def __init__(self, reader: LetterReader, topic: str, destination: Destination | None) -> None:
        self.settled = 0
        self.written = 0
        self.left = 0
        self.in_flight = ""
        """The IDs in the open transaction, for finding a record that the destination rejects."""
        self._reader, self._client = reader, reader.client
        self._topic = topic
        self._destination = destination
        self._uses_append_time: dict[str, bool] = {}

    def prepare(self, plans: Sequence[PartitionPlan]) -> list[Replay]:
        """Return the records to write. Raises `FlyqError` if the resulting state cannot be stored."""
        letters = [letter for plan in plans for letter in plan.letters]
        replays = [] if self._destination is None else plan_replays(letters, self._destination)
        offsets = {plan.tp.partition: set(plan.selected) for plan in plans}
        for replay in replays:
            for letter in replay:
                offsets[letter.partition].add(letter.offset)
        for plan in plans:
            plan.settle(offsets[plan.tp.partition], dry_run=True)
        return replays

    async def rehearse(self, plans: Sequence[PartitionPlan]) -> None:
        """Count as `run` would, without writing. The plans cannot be used afterwards."""
        async for offsets, sends in self._steps(plans):
            _commits(offsets)
            self.settled += sum(map(len, offsets.values()))
            self.written += len(sends)

    async def run(self, plans: Sequence[PartitionPlan]) -> None:
        try:
            await self._run(plans)
        except FencedProducer:
            raise FencedProducer(
                f"another replay or discard of {self._topic} has started; run this one again when it has ended"
            ) from None

    async def _run(self, plans: Sequence[PartitionPlan]) -> None:
        client, tps = self._client, [plan.tp for plan in plans]
        committer = client.consumer(partitions=tps, group_id=DEAD_LETTER_GROUP, enable_auto_commit=False)
        async with client.producer(transactional_id=f"{DEAD_LETTER_GROUP.decode()}.{self._topic}") as producer:
            async with producer.transaction():
                pass  # fences the earlier commands
            async with committer:
                committer.pause()
                async for offsets, sends in self._steps(await self._up_to_date(plans)):
                    self.in_flight = ", ".join(
                        f"{plan.tp.partition}:{min(found)} to {plan.tp.partition}:{max(found)}"
                        for plan, found in offsets.items()
                    )
                    async with producer.transaction() as transaction:
                        transaction.add_offsets(committer, _commits(offsets))
                        for send in sends:
                            await producer.send(**send._asdict())
                    self.settled += sum(map(len, offsets.values()))
                    self.written += len(sends)
                    self.in_flight = ""

    async def _up_to_date(self, plans: Sequence[PartitionPlan]) -> Sequence[PartitionPlan]:
        """Leave out the letters that another command has settled since the scan."""
        stored = await self._reader.stored_state([plan.tp for plan in plans])
        if all(plan.stored == stored[plan.tp] for plan in plans):
            return plans
        selected = {(plan.tp.partition, offset) for plan in plans for offset in plan.selected}
        return await self._reader.scan(
            self._topic,
            lambda it: (it.record.partition, it.record.offset) in selected,
            for_replay=self._destination is not None,
        )

    async def _steps(self, plans: Sequence[PartitionPlan]) -> AsyncIterator[tuple[_Offsets, list[_Send]]]:
        """Yield the offsets to settle and the records to send in each transaction."""
        if self._destination is None:
            for plan in plans:
                if plan.selected:
                    yield {plan: plan.selected}, []
            return
        replays = {replay[0].id: replay for replay in self.prepare(plans)}
        by_partition, size = {plan.tp.partition: plan for plan in plans}, 0
        offsets: _Offsets = {}
        sends: list[_Send] = []
        async for _, letter in self._reader.read_letters(self._topic, [replay[0] for replay in replays.values()]):
            replay = replays[letter.id]
            send = await self._route(letter, replay, self._destination)
            if isinstance(send, str):
                for each in (each for each in replay if each.selected):
                    self._reader.warn(f"{each.id} stays waiting: {send}")
                    self.left += 1
                continue
            sends.append(send)
            for each in replay:
                offsets.setdefault(by_partition[each.partition], []).append(each.offset)
            size += sum(len(field or b"") for field in (send.key, send.value, *(value for _, value in send.headers)))
            if len(sends) % TRANSACTION_RECORDS == 0 or size >= _TRANSACTION_BYTES:
                size = 0
                # A record's letters can be far apart. If the bitmap cannot hold that state, the transaction grows.
                if _can_commit(offsets):
                    yield offsets, sends
                    offsets, sends = {}, []
        if sends:
            yield offsets, sends

    async def _route(self, letter: Letter, replay: Replay, destination: Destination) -> _Send | str:
        """Return what to send for the first letter of `replay`, or why it cannot be replayed."""
        source, groups = letter.failure.source_topic, failed_groups(replay)
        topic, partition = destination.topic or source, letter.failure.source_partition
        if destination.addressed and not groups:
            return "it does not name its group; replay it with --all-groups instead"
        if topic is None:
            return "it does not name its source topic; use --to"
        if topic not in destination.partition_counts:
            return f"there is no topic {topic!r} that this user may write; create it, allow `write`, or use --to"
        if destination.addressed and not destination.reaches_group(replay[0]):  # every handler would skip it
            return (
                f"group {id_text(groups[0])} no longer reads {topic}, or you may not describe it; "
                "start it, allow `describe`, or replay with --all-groups instead"
            )
        if (record := await self._reader.content_of(letter)) is None:
            return f"it has no copy of the record, which is no longer in {source}"
        # The first producer may have had another partitioner, so the key alone does not give the partition.
        if topic != source or (partition or 0) >= destination.partition_counts[topic]:
            partition = None
        headers, timestamp = own_headers(record), None
        if destination.addressed:
            timestamp = await self._timestamp(topic)
            headers = [*headers, *replay_headers(groups, topic, timestamp, record.key, record.value)]
        return _Send(topic, partition, record.key, record.value, headers, timestamp)

    async def _timestamp(self, topic: str) -> int | None:
        """Return the timestamp for a new record, or None if the broker sets it."""
        if topic not in self._uses_append_time:
            setting = (await self._client.admin.describe_topics([topic]))[topic].configs.get("message.timestamp.type")
            self._uses_append_time[topic] = setting is not None and setting.value == "LogAppendTime"
        return None if self._uses_append_time[topic] else SystemClock().wall_ms()


def _commits(offsets: _Offsets, *, dry_run: bool = False) -> dict[TopicPartition, OffsetAndMetadata]:
    return {plan.tp: plan.settle(found, dry_run=dry_run) for plan, found in offsets.items()}


def _can_commit(offsets: _Offsets) -> bool:
    try:
        _commits(offsets, dry_run=True)
    except FlyqError:
        return False
    return True
