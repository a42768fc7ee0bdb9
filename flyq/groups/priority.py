"""Ranks the groups of the metadata for reports that cannot cover all of them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from flyq.metadata.image.group_image import GroupsImage, GroupState, OffsetsPartition
from flyq.model.reports.limits import Priority, group_priority

_GROUP_COST = 20
"""Visiting a group takes about as long as visiting this many of its offsets."""
_BATCH_COST = 4_000


def priority_of(group: GroupState, lag: int = 0) -> Priority:
    """Return the `group_priority` of a group."""
    has_members = len(group.members) > 0
    idle = 0 if has_members else -group.last_active_ms
    return group_priority(has_members=has_members, is_queue=group.share, lag=lag, idle=idle)


def group_batches(partitions: Iterable[OffsetsPartition]) -> Iterator[list[tuple[bytes, GroupState]]]:
    """Yield all groups in batches that take about a millisecond to rank. Let other tasks run between them."""
    return _batches(entry for partition in partitions for entry in partition.groups.items())


def selected_batches(groups: GroupsImage, only: Iterable[bytes]) -> Iterator[list[tuple[bytes, GroupState]]]:
    """Like `group_batches`, but yield only the groups with these ids."""
    return _batches((group_id, group) for group_id in only if (group := groups.group(group_id)) is not None)


def _batches(groups: Iterable[tuple[bytes, GroupState]]) -> Iterator[list[tuple[bytes, GroupState]]]:
    batch: list[tuple[bytes, GroupState]] = []
    cost = 0
    for group_id, group in groups:
        batch.append((group_id, group))
        cost += _GROUP_COST + len(group.offsets)
        if cost >= _BATCH_COST:
            yield batch
            batch, cost = [], 0
    if batch:
        yield batch
