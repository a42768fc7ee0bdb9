"""Metadata records: the results of a command, which `replay` applies without further decisions.

Records exist only in memory. The command is what is stored, and every broker derives the same records from it.
"""

from __future__ import annotations

from typing import TypeAlias

import msgspec

from flyq.metadata.image.group_image import GroupsImage, GroupState, OffsetEntry
from flyq.metadata.image.image import BrokerState, PartitionState, ProducerIds, Roster, TopicState
from flyq.model.security import SecurityView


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


class BrokerRegistered(msgspec.Struct, frozen=True):
    """A broker is there, with this state (M1)."""

    broker: BrokerState


class BrokerFencingChanged(msgspec.Struct, frozen=True):
    """A broker may not lead any more, or may again (M2)."""

    broker_id: int
    fenced: bool


class DiskStateChanged(msgspec.Struct, frozen=True):
    """A broker's disk became full or stalled, or recovered (M12)."""

    broker_id: int
    full: bool
    stalled: bool


class RosterChanged(msgspec.Struct, frozen=True):
    """A broker was added or removed, or started or stopped draining (M10)."""

    roster: Roster


class TopicCreated(msgspec.Struct, frozen=True):
    """A topic is there, with all its partitions (M7)."""

    topic: TopicState


class TopicDeleted(msgspec.Struct, frozen=True):
    """A topic is gone, for ever under this id."""

    topic_id: int


class ConfigsChanged(msgspec.Struct, frozen=True):
    """These are all configurations of the topic now."""

    topic_id: int
    configs: dict[str, str]


class PartitionsAdded(msgspec.Struct, frozen=True):
    """These partitions stand behind the topic's others now."""

    topic_id: int
    partitions: tuple[PartitionState, ...]


class PartitionsChanged(msgspec.Struct, frozen=True):
    """These partitions have another leader, ISR or ELR now (M0)."""

    topic_id: int
    partitions: tuple[PartitionState, ...]


class ClusterConfigsChanged(msgspec.Struct, frozen=True):
    """These are all cluster-wide configurations now."""

    configs: dict[str, str]


class BrokerConfigsChanged(msgspec.Struct, frozen=True):
    """These are all settings of a broker, or of `ALL_BROKERS`, now."""

    broker_id: int
    configs: dict[str, str]


class ProducerIdsChanged(msgspec.Struct, frozen=True):
    """Producer ids or epochs were given out (M6)."""

    producers: ProducerIds


class FeatureLevelSet(msgspec.Struct, frozen=True):
    """Commands and formats of this level may be used from now on (M9)."""

    level: int


class SecurityChanged(msgspec.Struct, frozen=True):
    """These are all users, tokens, rules and quotas now."""

    view: SecurityView


TopicRecord: TypeAlias = TopicDeleted | ConfigsChanged | PartitionsAdded | PartitionsChanged
"""Those that name a topic which is there."""
Record: TypeAlias = (
    BrokerRegistered
    | BrokerFencingChanged
    | DiskStateChanged
    | RosterChanged
    | TopicCreated
    | TopicRecord
    | ClusterConfigsChanged
    | BrokerConfigsChanged
    | ProducerIdsChanged
    | FeatureLevelSet
    | SecurityChanged
    | GroupRecord
)
