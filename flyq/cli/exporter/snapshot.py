"""Poll a cluster for a snapshot of partition state and consumer lag."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, NamedTuple

import msgspec

from flyq.cli.admin.groups.view import layers
from flyq.cli.common.group_names import id_text
from flyq.cli.top.sample import MOST_GROUPS, Sample, SampleRequest, take_sample
from flyq.client.consumer.lag import OffsetLag
from flyq.host.name_pattern import NamePattern
from flyq.model.errors import RequestTimedOut, UsageError
from flyq.model.ids import TopicPartition

if TYPE_CHECKING:
    from flyq.client.api import Client
    from flyq.model.messages.cluster import PartitionDescription

MOST_PARTITIONS = 20_000
"""Maximum number of exported partitions, each with about 15 series. The rest are only counted."""
MOST_POSITIONS = 20_000
"""Maximum number of exported committed offsets."""
MOST_READS = 2_000
"""Maximum number of record timestamps read per poll. Later polls read the rest."""
_LOOK_SECONDS = 15.0
_READ_SECONDS = 5.0


class NameFilter(NamedTuple):
    """Include and exclude (`no_*`) patterns for topics and groups. Patterns must match the whole name."""

    topics: NamePattern
    no_topics: NamePattern
    groups: NamePattern
    no_groups: NamePattern

    def select_topics(self, names: Iterable[str]) -> set[str]:
        included = self.topics.select(names)
        return set(included).difference(self.no_topics.select(included))

    def select_groups(self, groups: Sequence[bytes]) -> set[bytes]:
        """Select groups by their displayed (escaped) IDs."""
        included = self.groups.select(map(id_text, groups))
        selected = set(included).difference(self.no_groups.select(included))
        return {group for group in groups if id_text(group) in selected}


def chosen(topics: str, no_topics: str, groups: str, no_groups: str) -> NameFilter:
    """Compile the patterns. Raises `UsageError` for an invalid regular expression."""
    found = []
    for text in (topics, no_topics, groups, no_groups):
        try:
            found.append(NamePattern(re.compile(text)))
        except re.error as error:
            raise UsageError(f"{text!r} is not a regular expression: {error}") from None
    return NameFilter(*found)


class Position(NamedTuple):
    """A group's position in a partition.

    `lag` counts records, and `seconds` is the age of the next unread record. Each is None if unknown.
    """

    group: bytes
    topic: str
    partition: int
    committed: int
    lag: int | None
    seconds: float | None


class ClusterSnapshot(msgspec.Struct, frozen=True):
    """A sample and its exported subset. `left_out` counts the items omitted because of the limits."""

    sample: Sample
    states: list[PartitionDescription]
    positions: list[Position]
    left_out: dict[str, int]


class ClusterPoller:
    """Takes snapshots, caching the timestamp of each group's next record so that a stalled group costs no reads."""

    def __init__(self, chosen: NameFilter) -> None:
        self._chosen = chosen
        self._times: dict[tuple[int, int, int], int] = {}

    async def poll(self, client: Client) -> ClusterSnapshot:
        """Take a snapshot. Raises `FlyqError` if no broker responds in time."""
        try:
            async with asyncio.timeout(_LOOK_SECONDS):
                sample = await take_sample(client, SampleRequest(groups=self._chosen.select_groups))
        except TimeoutError:
            raise RequestTimedOut(f"the brokers did not respond within {_LOOK_SECONDS:g} s") from None
        topics = await asyncio.to_thread(self._chosen.select_topics, {state.topic for state in sample.states})
        states = [state for state in sample.states if state.topic in topics]
        positions, left_out = await self._positions(client, sample, states)
        return ClusterSnapshot(
            sample,
            states[:MOST_PARTITIONS],
            positions,
            {
                "partitions": max(0, len(states) - MOST_PARTITIONS),
                "groups": max(0, len(sample.listings) - MOST_GROUPS),
                "offsets": left_out,
            },
        )

    async def _positions(
        self, client: Client, sample: Sample, states: Sequence[PartitionDescription]
    ) -> tuple[list[Position], int]:
        topics = {(state.topic_id, state.partition): state.topic for state in states}
        entries = [
            (group, entry)
            for group, info in sample.groups.items()
            for entry in info.offsets
            if entry.offset >= 0 and (entry.topic_id, entry.partition) in topics
        ]
        told = entries[:MOST_POSITIONS]
        waiting: dict[tuple[int, int, int], TopicPartition] = {}
        rows = []
        for group, entry in told:
            key = (entry.topic_id, entry.partition)
            log = sample.logs.get(key)
            at, lag = entry.offset, None
            if log is not None and log.high_watermark >= 0:
                at = max(entry.offset, log.log_start_offset)
                lag = max(0, log.high_watermark - at)
            if lag:
                waiting[*key, at] = TopicPartition(topics[key], entry.partition)
            rows.append((Position(group, topics[key], entry.partition, entry.offset, lag, None), (*key, at)))
        await self._learn_times(client, waiting)
        return [self._timed(row, at, sample.wall_ms) for row, at in rows], len(entries) - len(told)

    def _timed(self, row: Position, at: tuple[int, int, int], now_ms: int) -> Position:
        if not row.lag:
            return row._replace(seconds=None if row.lag is None else 0.0)
        written = self._times.get(at)
        return row if written is None else row._replace(seconds=max(0, now_ms - written) / 1000)

    async def _learn_times(self, client: Client, waiting: dict[tuple[int, int, int], TopicPartition]) -> None:
        """Drop the cached timestamps that are no longer needed, and read the missing ones."""
        self._times = {at: self._times[at] for at in waiting if at in self._times}
        missing = [at for at in waiting if at not in self._times][:MOST_READS]
        ids = {waiting[at]: at[:2] for at in missing}
        calls, loop = client.admin._groups, asyncio.get_running_loop()
        end = loop.time() + _READ_SECONDS
        for layer in layers(_offsets(waiting, missing)):
            room = end - loop.time()
            if room <= 0:
                return
            for tp, found in (await calls.measure_lag(layer, timeout=room)).items():
                if isinstance(found, OffsetLag) and found.waiting_ms is not None:
                    self._times[*ids[tp], layer[tp]] = found.waiting_ms


def _offsets(
    waiting: dict[tuple[int, int, int], TopicPartition], missing: Iterable[tuple[int, int, int]]
) -> list[dict[TopicPartition, int]]:
    return [{waiting[at]: at[2]} for at in missing]
