"""What changed about groups: for coordinators and for the logs of `__consumer_offsets`."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from flyq.metadata.image.group_image import OffsetsPartition
from flyq.metadata.image.group_records import GroupsChanged
from flyq.metadata.image.image import MetadataImage
from flyq.metadata.image.records import Record


class GroupsDelta(NamedTuple):
    """`coordinators`: offsets partitions with another coordinator or leader epoch. `groups`: (partition, group id) of
    those that changed. `appended`: batches for the logs, in order. `restored`: a snapshot took the place of what was
    there, so `groups` and `appended` say nothing and every log is to be rebuilt from the state (O5)."""

    coordinators: tuple[int, ...]
    groups: tuple[tuple[int, bytes], ...]
    appended: tuple[GroupsChanged, ...]
    restored: bool = False


NO_GROUPS_DELTA = GroupsDelta((), (), ())


def groups_delta(before: MetadataImage, after: MetadataImage, records: Iterable[Record] | None) -> GroupsDelta:
    """From `before` to `after` by `records`; None: by a snapshot."""
    if after.groups is None or (records is not None and before.groups is after.groups):
        return NO_GROUPS_DELTA
    olds = before.groups.partitions if before.groups else ()
    moved = tuple(
        new.number for new in after.groups.partitions if new.number >= len(olds) or _has_moved(olds[new.number], new)
    )
    if records is None:
        return GroupsDelta(moved, (), (), restored=True)
    changed = [record for record in records if isinstance(record, GroupsChanged)]
    return GroupsDelta(
        moved,
        tuple((record.partition, group_id) for record in changed for group_id, _ in record.groups),
        tuple(record for record in changed if record.written),
    )


def _has_moved(old: OffsetsPartition, new: OffsetsPartition) -> bool:
    return old is not new and (old.coordinator, old.leader_epoch) != (new.coordinator, new.leader_epoch)
