"""Find expired committed offsets, groups and tombstones (O4, O5). The controller checks them again before removal."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from msgspec.structs import replace

from flyq.metadata.commands.group_commands import ExpireOffsets
from flyq.metadata.image.group_configs import RETENTION_MS
from flyq.metadata.image.group_image import GroupState, OffsetsPartition
from flyq.metadata.image.persistent_map import PersistentMap
from flyq.metadata.image.tombstones import NO_TOMBSTONES
from flyq.model.dead_letters import DEAD_LETTER_GROUP
from flyq.model.limits import MAX_COMMIT_ENTRIES, OFFSETS_RETENTION_MS

TOMBSTONE_MS = 24 * 3_600_000
"""Tombstone retention: how far a reader of the log may lag and still see that an offset was deleted."""
UNUSED_GROUP_MS = 600_000
"""How long a group without members, offsets or configuration is kept. Kafka removes such groups at this interval."""
MAX_GROUPS_PER_COMMAND = 2_000
"""This many group ids of the maximum length fit in one command."""
ENTRIES_PER_SLICE = 4_000
"""A slice of the scan ends with the group that brings it to this many offsets. A group itself counts as ten."""


def expiry_slices(partitions: Iterable[OffsetsPartition]) -> Iterator[tuple[int, list[bytes]]]:
    """Divide a scan into (partition number, group ids). A slice without ids stands for the tombstones."""
    for partition in partitions:
        ids: list[bytes] = []
        size = 0
        for group_id, group in partition.groups.items():
            ids.append(group_id)
            if (size := size + 10 + len(group.offsets)) >= ENTRIES_PER_SLICE:
                yield partition.number, ids
                ids, size = [], 0
        if ids:
            yield partition.number, ids
        if len(partition.tombstones):
            yield partition.number, []


def sliced(partition: OffsetsPartition, ids: list[bytes]) -> OffsetsPartition:
    """Return one of the `expiry_slices` of a partition, which may have changed since, for `expired`."""
    groups = PersistentMap((name, partition.groups[name]) for name in ids if name in partition.groups)
    return replace(partition, groups=groups, tombstones=NO_TOMBSTONES if ids else partition.tombstones)


def expired(
    partition: OffsetsPartition,
    wall_ms: int,
    *,
    retention_ms: int = OFFSETS_RETENTION_MS,
    tombstone_ms: int = TOMBSTONE_MS,
) -> Iterator[ExpireOffsets]:
    """Yield the expiry commands for one partition of the offsets topic. Its coordinator proposes them.

    A retention time in a group's configuration overrides `retention_ms`.
    This scans every group, so call it only about once a minute.
    """
    by_retention: dict[int, list[tuple[bytes, int, int]]] = {}
    for group_id, group in partition.groups.items():
        if not len(group.members) or len(group.deleted_topics):
            group_retention_ms = int(group.configs.get(RETENTION_MS, retention_ms))
            by_retention.setdefault(group_retention_ms, []).extend(
                _expired_offsets(group_id, group, wall_ms - group_retention_ms)
            )
    for group_retention_ms, entries in sorted(by_retention.items()):
        entries.sort()
        for start in range(0, len(entries), MAX_COMMIT_ENTRIES):
            chunk = entries[start : start + MAX_COMMIT_ENTRIES]
            yield ExpireOffsets(
                partition.leader_epoch, partition.number, wall_ms, max(0, wall_ms - group_retention_ms), chunk
            )
    yield from _unused_groups(partition, wall_ms, retention_ms)
    tombstones_end = 0
    for tombstone in partition.tombstones:
        if tombstone.time_ms > wall_ms:
            continue  # written while a clock was ahead; it expires with the next tombstone
        if tombstone.time_ms >= wall_ms - tombstone_ms:
            break
        tombstones_end = tombstone.log_offset + 1
    if tombstones_end:
        yield ExpireOffsets(partition.leader_epoch, partition.number, wall_ms, tombstones_below=tombstones_end)


def expired_partitions(group_id: bytes, group: GroupState, wall_ms: int, retention_ms: int) -> set[tuple[int, int]]:
    """Return the (topic id, partition) of one group's expired offsets."""
    before_ms = wall_ms - int(group.configs.get(RETENTION_MS, retention_ms))
    return {(topic_id, number) for _, topic_id, number in _expired_offsets(group_id, group, before_ms)}


def _unused_groups(partition: OffsetsPartition, wall_ms: int, retention_ms: int) -> Iterator[ExpireOffsets]:
    by_cutoff: dict[int, list[bytes]] = {}
    for group_id, group in partition.groups.items():
        group_retention_ms = int(group.configs.get(RETENTION_MS, retention_ms))
        before_ms = wall_ms - (group_retention_ms if group.configs else min(group_retention_ms, UNUSED_GROUP_MS))
        if group.is_unused and group.emptied_ms < before_ms:
            by_cutoff.setdefault(before_ms, []).append(group_id)
    for before_ms, ids in sorted(by_cutoff.items()):
        ids.sort()
        for start in range(0, len(ids), MAX_GROUPS_PER_COMMAND):
            part = ids[start : start + MAX_GROUPS_PER_COMMAND]
            yield ExpireOffsets(partition.leader_epoch, partition.number, wall_ms, before_ms, groups=part)


def _expired_offsets(group_id: bytes, group: GroupState, before_ms: int) -> Iterator[tuple[bytes, int, int]]:
    for topic_id in group.expired_topics(before_ms):
        # A group remembers the deleted topics that it consumed. This entry makes it forget one of them, so the
        # partition number is only a placeholder.
        yield group_id, topic_id, 0
    if group.share and RETENTION_MS not in group.configs:
        return  # without its entries, a queue would repeat or skip jobs (Q12)
    if len(group.members) or group.pauses or group.emptied_ms >= before_ms:
        return
    if group_id == DEAD_LETTER_GROUP:
        return  # without its offsets, replayed letters would be waiting again
    for (topic_id, number), entry in group.offsets.items():
        if entry.time_ms < before_ms:
            yield group_id, topic_id, number
    for topic_id, number in group.ends:
        yield group_id, topic_id, number
