"""Reads a dead-letter topic, and the records to which its letters refer."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Generator, Iterable, Mapping, Sequence
from contextlib import closing
from functools import partial
from typing import NamedTuple, TypeVar

from flyq.broker.services.dead_letters.calls import TIMEOUT_MS, Calls
from flyq.broker.services.dead_letters.plan import PartitionPlan
from flyq.broker.services.dead_letters.replays import LetterSummary, needing_content
from flyq.host.filesystem import Buffer
from flyq.metadata.image.image import MetadataImage, TopicState
from flyq.model.dead_letters import DEAD_LETTER_GROUP, Settled, decode_settled, original_or_copy
from flyq.model.errors import NotReady, OffsetOutOfRange
from flyq.model.ids import TopicPartition
from flyq.model.limits import KIB, MIB
from flyq.model.messages.core import FetchPartition, ListOffsetsRequest, ListOffsetsResponse, OffsetQuery
from flyq.model.messages.offset import OffsetFetchRequest, OffsetFetchResponse
from flyq.records.decoding import budget
from flyq.records.decoding.slices import full_bytes, open_slices
from flyq.records.header import check_batch, iter_headers
from flyq.records.message import StoredRecord
from flyq.records.reader import stored_records

MAX_OTHER_LETTERS = 50_000
"""A replay looks for its records' other letters among this many of those that were not requested."""
KEPT_BYTES = 16 * MIB
"""The scan keeps this much of the requested letters. The others are read again."""
_FETCH_BYTES = MIB
_FETCH_WAIT_MS = 1_000

_T = TypeVar("_T")


class _Scanned(NamedTuple):
    offset: int
    timestamp: int
    letter: LetterSummary | None


class Scan:
    """The state of a topic, as far as it is needed to settle the `requested` offsets of each partition.

    Attributes:
        letters: The requested letters that wait and, for a replay, other waiting ones, by partition and offset.
        is_dead_letter_topic: A requested letter names its source, or a letter of the topic was settled before.
    """

    def __init__(
        self, calls: Calls, image: Callable[[], MetadataImage], topic: TopicState, requested: Mapping[int, set[int]]
    ) -> None:
        self.plans: dict[int, PartitionPlan] = {}
        self.letters: list[LetterSummary] = []
        self.is_dead_letter_topic = False
        self._calls, self._image, self._topic, self._requested = calls, image, topic, requested
        self._room = self._others = 0

    async def run(self, *, keeps_records: bool, finds_others: bool) -> None:
        """Raises `FlyqError` if a needed partition is unavailable."""
        self._room, self._others = KEPT_BYTES if keeps_records else 0, MAX_OTHER_LETTERS if finds_others else 0
        found = await self._calls(OffsetFetchRequest(DEAD_LETTER_GROUP, None, TIMEOUT_MS), OffsetFetchResponse)
        commits = {it.partition: it for it in found.partitions if it.topic_id == self._topic.topic_id}
        for partition in range(len(self._topic.partitions)):
            if partition in self._requested or self._others > 0:
                commit = commits.get(partition)
                stored = Settled() if commit is None else decode_settled(commit.offset, commit.metadata)
                await self._scan(partition, stored, 0 if commit is None else commit.index)
        self.is_dead_letter_topic = bool(commits) or any(letter.source_topic for letter in self.letters)
        for letter in needing_content(self.letters):
            copy = (await self.load([letter])).get(letter.id)
            if (record := await self.content_of(letter, copy)) is not None:
                timestamp = None if record is copy else record.timestamp
                letter.content = hash((timestamp, record.key, record.value))

    async def _scan(self, partition: int, stored: Settled, index: int) -> None:
        offsets = await self._calls.offsets(self._topic.topic_id, partition)
        position, requested = max(offsets.start, stored.offset), self._requested.get(partition, set())
        plan = PartitionPlan(TopicPartition(self._topic.name, partition), stored, position, index)
        self.plans[partition] = plan
        bitmap_end = min(offsets.stop, stored.offset + 8 * len(stored.bitmap))
        may_skip = await self._is_bitmap_valid(partition, stored, bitmap_end)
        # The first letter that stays waiting gives the offset to commit.
        has_front = False
        while position < offsets.stop:
            if may_skip or position >= bitmap_end:
                needed = min((offset for offset in requested if offset >= position), default=offsets.stop)
                wanted = stored.next_waiting(position) if self._others > 0 or not has_front else needed
                if wanted >= offsets.stop:
                    plan.skip(position, bitmap_end)
                    return
                plan.skip(position, wanted)
                position = wanted
            summarize = partial(_summarize, partition, stored, requested, self._room, self._others)
            scanned, position = await self._read(self._topic, partition, range(position, offsets.stop), summarize)
            for offset, timestamp, letter in scanned:
                has_front |= plan.add(offset, timestamp) and offset not in requested
                if letter is not None:
                    self.letters.append(letter)
                    self._others -= not letter.selected
                    self._room -= 0 if letter.record is None else letter.size

    async def _is_bitmap_valid(self, partition: int, stored: Settled, end: int) -> bool:
        """After a data loss, newer letters have taken some of the bitmap's offsets, so all of those must be read."""
        if not stored.bitmap:
            return True
        query = OffsetQuery(self._topic.topic_id, partition, stored.newest_ms + 1)
        [newer] = (await self._calls(ListOffsetsRequest([query]), ListOffsetsResponse)).partitions
        return not 0 <= newer.offset < end

    async def load(self, letters: Sequence[LetterSummary]) -> dict[str, StoredRecord]:
        """Return the letters' records by ID. Those that compaction has removed since the scan are left out."""
        found = {letter.id: letter.record for letter in letters if letter.record is not None}
        unread: dict[int, set[int]] = defaultdict(set)
        for letter in letters:
            if letter.record is None:
                unread[letter.partition].add(letter.offset)
        for partition, offsets in unread.items():
            for record in await self._read_at(self._topic, partition, offsets):
                found[f"{partition}:{record.offset}"] = record
        return found

    async def content_of(self, letter: LetterSummary, copy: StoredRecord | None) -> StoredRecord | None:
        """Return the record to replay for a letter that `load` returned as `copy`, or None if it is gone."""
        if copy is None or not letter.by_broker:
            return copy
        source = self._image().topic(letter.source_topic or "")
        partition, offset = letter.source_partition, letter.source_offset
        if source is None or partition is None or offset is None or partition >= len(source.partitions):
            return original_or_copy(None, copy)
        is_kept = offset in await self._calls.offsets(source.topic_id, partition)
        found = await self._read_at(source, partition, {offset}, KIB) if is_kept else []
        return original_or_copy(found[0] if found else None, copy)

    async def _read_at(
        self, topic: TopicState, partition: int, offsets: Collection[int], max_bytes: int = _FETCH_BYTES
    ) -> list[StoredRecord]:
        def pick(records: Iterable[StoredRecord]) -> list[StoredRecord]:
            return [record for record in records if record.offset in offsets]

        found: list[StoredRecord] = []
        position, end = 0, max(offsets) + 1
        for offset in sorted(offsets):
            if offset >= position:
                records, position = await self._read(topic, partition, range(offset, end), pick, max_bytes)
                found += records
        return found

    async def _read(
        self,
        topic: TopicState,
        partition: int,
        offsets: range,
        convert: Callable[[Iterable[StoredRecord]], _T],
        max_bytes: int = _FETCH_BYTES,
    ) -> tuple[_T, int]:
        """Fetch once, and return what `convert` makes of the records and the offset at which to continue."""
        query = FetchPartition(topic.topic_id, partition, offsets.start, max_bytes)
        try:
            data = await self._calls.fetch(query, wait_ms=_FETCH_WAIT_MS)
        except OffsetOutOfRange:
            raise OffsetOutOfRange(f"records of {topic.name}-{partition} were deleted meanwhile; try again") from None
        if not len(data):
            raise NotReady(f"offset {offsets.start} of {topic.name}-{partition} cannot be read yet; try again")
        return await budget.run(None, partial(decode_records, data, offsets, convert))


def decode_records(data: Buffer, offsets: range, convert: Callable[[Iterable[StoredRecord]], _T]) -> tuple[_T, int]:
    """Pass the records in `offsets` to `convert`, and also return the end of `data`. Call it through `budget.run`."""
    end = offsets.start

    def records() -> Generator[StoredRecord]:
        nonlocal end
        for position, _ in iter_headers(data):
            header = check_batch(data, position, len(data) - position)
            end = header.next_offset
            if header.record_count:
                with open_slices(memoryview(data)[position : position + header.size], header) as slices:
                    for part, columns, large in slices:
                        found = [record for record in stored_records(part, columns) if record.offset in offsets]
                        yield from found if large is None else map(_whole, found)

    with closing(records()) as found:
        return convert(found), end


def _whole(record: StoredRecord) -> StoredRecord:
    """A large record is decoded only in part, and refers to its batch."""

    def copy(field: bytes | None) -> bytes | None:
        return None if field is None else bytes(full_bytes(field))

    headers = [(name, copy(value)) for name, value in record.headers]
    return StoredRecord(record.offset, record.timestamp, copy(record.key), copy(record.value), headers)


def _summarize(
    partition: int, stored: Settled, requested: set[int], room: int, others: int, records: Iterable[StoredRecord]
) -> list[_Scanned]:
    scanned = []
    for record in records:
        letter, is_requested = None, record.offset in requested
        if (is_requested or others > 0) and stored.is_waiting(record.offset, record.timestamp):
            letter = LetterSummary.of(partition, record, is_requested)
            others -= not is_requested
            if is_requested and letter.size <= room:
                letter.record, room = record, room - letter.size
        scanned.append(_Scanned(record.offset, record.timestamp, letter))
    return scanned
