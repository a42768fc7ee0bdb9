"""Poll a cluster for a snapshot of partition state and consumer lag."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

import msgspec

from flyq.cli.state.sample import MAX_GROUPS, Sample, SampleRequest, take_sample
from flyq.client.admin.lag import LagCache, LagReader
from flyq.host.children.name_pattern import NamePattern
from flyq.model.errors import UsageError
from flyq.model.inputs.typed_names import id_text
from flyq.model.messages.offset import GroupInfo
from flyq.model.reports.lag_rows import (
    OffsetKey,
    OffsetLag,
    PartitionLag,
    committed_offsets,
    counted_lags,
    partition_lags,
)
from flyq.model.reports.limits import Priority, group_priority

if TYPE_CHECKING:
    from flyq.client.admin.client import AdminClient
    from flyq.model.messages.cluster import PartitionDescription

MAX_PARTITIONS = 20_000
"""Maximum number of exported partitions, each with about 15 series. Those with problems take priority."""
MAX_POSITIONS = 20_000
"""Maximum number of exported committed offsets. They are chosen by `group_priority`."""
MAX_TIMESTAMP_READS = 2_000
"""Maximum number of record timestamps read per poll. Later polls read the rest."""
_READ_TIMEOUT_SECONDS = 5.0


class NameFilter(NamedTuple):
    """Include and exclude patterns for topics and groups. Patterns must match the whole name."""

    topics: NamePattern
    exclude_topics: NamePattern
    groups: NamePattern
    exclude_groups: NamePattern

    def select_topics(self, names: Iterable[str]) -> set[str]:
        included = self.topics.select(names)
        return set(included).difference(self.exclude_topics.select(included))

    def select_groups(self, groups: Sequence[bytes]) -> set[bytes]:
        """Select groups by their displayed (escaped) IDs."""
        included = self.groups.select(map(id_text, groups))
        selected = set(included).difference(self.exclude_groups.select(included))
        return {group for group in groups if id_text(group) in selected}


def compile_name_filter(topics: str, exclude_topics: str, groups: str, exclude_groups: str) -> NameFilter:
    """Compile the patterns. Raises `UsageError` for an invalid regular expression."""
    found = []
    for text in (topics, exclude_topics, groups, exclude_groups):
        try:
            found.append(NamePattern(re.compile(text)))
        except re.error as error:
            raise UsageError(f"{text!r} is not a regular expression: {error}") from None
    return NameFilter(*found)


class ClusterSnapshot(msgspec.Struct, frozen=True):
    """The result of one poll. `sample` is the data read from the cluster; `states` and `positions` are exported.

    `left_out` counts the partitions, groups and offsets that were omitted because of the `MAX_` limits.
    """

    sample: Sample
    states: list[PartitionDescription]
    positions: list[PartitionLag]
    left_out: dict[str, int]


class ClusterPoller:
    """Takes snapshots, caching the timestamp of each group's next record so that it is read only once."""

    def __init__(self, name_filter: NameFilter) -> None:
        self._name_filter = name_filter
        self.cache = LagCache()
        self.unmeasured: set[bytes] = set()
        """The groups for which the latest poll lacks an offset or a timestamp because of the `MAX_` limits."""

    async def poll(self, client: AdminClient) -> ClusterSnapshot:
        """Take a snapshot. Raises `FlyqError` if no broker responds in time."""
        sample = await take_sample(client, SampleRequest(groups=self._name_filter.select_groups))
        topics = await asyncio.to_thread(self._name_filter.select_topics, {state.topic for state in sample.states})
        states = [state for state in sample.states if state.topic in topics]
        positions, left_out = await self._positions(client, sample, states)
        return ClusterSnapshot(
            sample,
            sorted(states, key=lambda state: not state.problems)[:MAX_PARTITIONS],
            positions,
            {
                "partitions": max(0, len(states) - MAX_PARTITIONS),
                "groups": max(0, len(sample.listings) - MAX_GROUPS),
                "offsets": left_out,
            },
        )

    async def _positions(
        self, client: AdminClient, sample: Sample, states: Sequence[PartitionDescription]
    ) -> tuple[list[PartitionLag], int]:
        cluster, names = client._require_open_cluster(), {state.topic_id: state.topic for state in states}
        logs = {key: log for key, log in sample.logs.items() if log.high_watermark >= 0}
        ranges = {key: (log.log_start_offset, log.high_watermark) for key, log in logs.items()}
        counted = counted_lags(sample.groups.values(), ranges)
        infos = sorted(sample.groups.values(), key=lambda info: _priority(info, counted))
        offsets = [key for info in infos for key in committed_offsets(info) if key[0] in names]
        reader = LagReader(cluster, names, cluster.short_wait(_READ_TIMEOUT_SECONDS))
        measured = await self.cache.with_ages(reader, counted, offsets[:MAX_POSITIONS], MAX_TIMESTAMP_READS)
        rows = [row for info in infos for row in partition_lags(info, names, measured, sample.reports, sample.wall_ms)]
        self.unmeasured = {it.group for it in sample.listings if it.partitions and it.group not in sample.groups}
        self.unmeasured.update(row.group for row in rows[MAX_POSITIONS:])
        self.unmeasured.update(it.group for it in infos if not self.cache.postponed.isdisjoint(committed_offsets(it)))
        return rows[:MAX_POSITIONS], max(0, len(rows) - MAX_POSITIONS)


def _priority(info: GroupInfo, counted: Mapping[OffsetKey, OffsetLag]) -> Priority:
    lag = sum(counted[key].lag for key in committed_offsets(info) if key in counted)
    last_commit_ms = max((entry.time_ms for entry in info.offsets), default=0)
    return group_priority(has_members=bool(info.members), is_queue=info.share, lag=lag, idle=-last_commit_ms)
