"""What a command changed about groups: results only, as all records (see `records`)."""

from __future__ import annotations

from typing import TypeAlias

import msgspec

from flyq.metadata.image.group_image import GroupsImage, GroupState, OffsetEntry


class WrittenOffset(msgspec.Struct, frozen=True, gc=False):
    """One record of the log of an offsets partition; `entry` None is a tombstone."""

    group: bytes
    topic_id: int
    partition: int
    entry: OffsetEntry | None
    time_ms: int


class GroupsCreated(msgspec.Struct, frozen=True):
    """`__consumer_offsets` is there, with no groups."""

    groups: GroupsImage


class CoordinatorChange(msgspec.Struct, frozen=True):
    """An offsets partition has this coordinator (or none), in this leader epoch."""

    partition: int
    coordinator: int | None
    leader_epoch: int


class CoordinatorsChanged(msgspec.Struct, frozen=True):
    """Some offsets partitions changed their coordinator, or its epoch (O5)."""

    changes: tuple[CoordinatorChange, ...]


class GroupsChanged(msgspec.Struct, frozen=True):
    """These groups of one offsets partition are so now (None: gone). `written` stands in the log from `base_offset` on,
    in `leader_epoch`, as one batch; tombstones below `tombstones_below` have expired."""

    partition: int
    groups: tuple[tuple[bytes, GroupState | None], ...]
    size: int
    base_offset: int
    leader_epoch: int
    written: tuple[WrittenOffset, ...] = ()
    tombstones_below: int = 0


GroupRecord: TypeAlias = GroupsCreated | CoordinatorsChanged | GroupsChanged
