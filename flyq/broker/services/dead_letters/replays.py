"""Decides which records a replay writes, in which order, and which letters each of them settles. No I/O."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Hashable, Iterable, Mapping, Sequence
from typing import NamedTuple, TypeAlias

from msgspec import Struct

from flyq.model.dead_letters import FailureHeaders
from flyq.model.inputs.typed_names import id_text
from flyq.model.messages.dead_letters import ReplayGroups
from flyq.model.units import counted
from flyq.records.message import StoredRecord

_RECORD_OVERHEAD = 100


class Destination(NamedTuple):
    """Where to replay: `topic`, or else each letter's source. `writable` has the topics that the user may write.

    `groups` is the user's choice of who should handle the records. `readers` has each topic's groups.
    """

    topic: str | None
    writable: Collection[str]
    groups: ReplayGroups | None = None
    readers: Mapping[str | None, Collection[bytes]] = {}

    @property
    def addressed(self) -> bool:
        """Whether the records are only for the groups in which they failed."""
        return self.groups == "failed"

    def reaches(self, letter: LetterSummary, group: bytes | None) -> bool:
        """Return whether a group is known to read the topic to which the letter goes."""
        return group in self.readers.get(self.topic or letter.source_topic, ())


class LetterSummary(Struct, gc=False):
    """A waiting letter, perhaps without its `record`. `content` distinguishes records that had the same offset."""

    partition: int
    offset: int
    size: int
    selected: bool
    source_topic: str | None
    source_partition: int | None
    source_offset: int | None
    group: bytes | None
    by_broker: bool
    content: int | None
    record: StoredRecord | None = None

    @classmethod
    def of(cls, partition: int, record: StoredRecord, selected: bool) -> LetterSummary:
        failure = FailureHeaders.of(record.headers)
        sizes = [len(value) for _, value in record.headers if value]
        return cls(
            partition,
            record.offset,
            sum(sizes) + len(record.key or b"") + len(record.value or b"") + _RECORD_OVERHEAD,
            selected,
            failure.source_topic,
            failure.source_partition,
            failure.source_offset,
            failure.group,
            failure.by_broker,
            None if failure.by_broker else hash((failure.source_timestamp, record.key, record.value)),
        )

    @property
    def id(self) -> str:
        return f"{self.partition}:{self.offset}"

    @property
    def origin(self) -> Hashable:
        origin = self.source_topic, self.source_partition, self.source_offset
        return None if None in origin else origin


Replay: TypeAlias = list[LetterSummary]
"""The letters that one written record settles. The first supplies the record."""


def needing_content(letters: Sequence[LetterSummary]) -> list[LetterSummary]:
    """Return the brokers' letters whose `content` must be read, because another letter has their origin."""
    selected = {letter.origin for letter in letters if letter.selected} - {None}
    counts = Counter(letter.origin for letter in letters if letter.origin in selected)
    return [letter for letter in letters if letter.content is None and counts[letter.origin] > 1]


def plan_replays(letters: Sequence[LetterSummary], destination: Destination) -> list[Replay]:
    """Return one replay for each record that has a selected letter.

    A replay also settles the record's other letters if their groups are known to receive it.
    """
    replays: dict[Hashable, Replay] = defaultdict(list)
    for letter in letters:
        if letter.selected:
            replays[_identity(letter, destination)].append(letter)
    for letter in letters:
        if not letter.selected and destination.topic in (None, letter.source_topic):
            replay = replays.get(_identity(letter, destination))
            receives = not destination.addressed and destination.reaches(letter, letter.group)
            if replay and (receives or letter.group in failed_groups(replay)):
                replay.append(letter)
    return _in_source_order(list(replays.values()))


def _identity(letter: LetterSummary, destination: Destination) -> Hashable:
    stays_waiting = destination.addressed and not destination.reaches(letter, letter.group)
    if letter.origin is None or letter.content is None or stays_waiting:
        return letter.id
    return letter.origin, letter.content


def _in_source_order(replays: list[Replay]) -> list[Replay]:
    """Sort the records of each source partition that failed in several groups, whose letters are interleaved."""
    slots: dict[Hashable, list[int]] = defaultdict(list)
    for index, (first, *_) in enumerate(replays):
        if first.origin is not None:
            slots[first.source_topic, first.source_partition].append(index)
    for indexes in slots.values():
        found = [replays[index] for index in indexes]
        if len({letter.group for replay in found for letter in replay}) > 1:
            for index, replay in zip(indexes, sorted(found, key=lambda it: it[0].source_offset or 0), strict=True):
                replays[index] = replay
    return replays


def failed_groups(replay: Replay) -> list[bytes]:
    return sorted({letter.group for letter in replay if letter.group})


def undecided(replays: Iterable[Replay], destination: Destination, *, sees_all_groups: bool) -> str:
    """Return why the user must still choose the groups for the records that go back to their source, or ""."""
    if destination.groups is not None:
        return ""
    with_source = (replay for replay in replays if replay[0].source_topic in destination.writable)
    returning = [replay for replay in with_source if destination.topic in (None, replay[0].source_topic)]
    if counts := other_groups(returning, destination):
        listed = (f"{id_text(group)} ({counted(count, 'record')})" for group, count in sorted(counts.items()))
        return f"other groups would handle the records again: {', '.join(listed)}"
    if returning and not sees_all_groups:
        return "you may not describe every group, so others might handle the records again"
    return ""


def other_groups(replays: Iterable[Replay], destination: Destination) -> Counter[bytes]:
    """Count for each group the records that it will fetch without having failed on them."""
    groups: list[bytes] = []
    for replay in replays:
        if not destination.addressed or destination.reaches(replay[0], replay[0].group):
            readers = destination.readers.get(destination.topic or replay[0].source_topic, ())
            groups += {*readers}.difference([letter.group for letter in replay])
    return Counter(groups)
