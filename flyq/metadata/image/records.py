"""Metadata records: the results of a command, which are applied to the metadata image without further decisions.

Records exist only in memory. The command is what is stored, and every broker derives the same records from it.
"""

from __future__ import annotations

from typing import TypeAlias

import msgspec

from flyq.metadata.image.group_image import GroupsImage, GroupState, OffsetEntry
from flyq.metadata.image.image import BrokerState, PartitionState, ProducerIds, Roster, TopicState
from flyq.metadata.image.remote_image import RemoteImage
from flyq.metadata.image.transaction_image import TransactionHistory, TransactionState
from flyq.model.security import SecurityView
from flyq.model.slow_broker import Cause


class WrittenOffset(msgspec.Struct, frozen=True, gc=False):
    """One record in the log of an offsets partition (of `__consumer_offsets`). It is a tombstone if `entry` is None."""

    group: bytes
    topic_id: int
    partition: int
    entry: OffsetEntry | None
    time_ms: int


class GroupsCreated(msgspec.Struct, frozen=True):
    """`__consumer_offsets` was created. It has no groups yet."""

    groups: GroupsImage


class CoordinatorChange(msgspec.Struct, frozen=True):
    """The new coordinator, if any, and leader epoch of an offsets partition."""

    partition: int
    coordinator: int | None
    leader_epoch: int


class CoordinatorsChanged(msgspec.Struct, frozen=True):
    """Some offsets partitions changed their coordinator or their leader epoch (O5)."""

    changes: tuple[CoordinatorChange, ...]


class GroupsChanged(msgspec.Struct, frozen=True):
    """Groups of one offsets partition changed. `groups` holds their new states, with None for a deleted group.

    `written` is appended to the offsets log as one batch, at `base_offset` and in `leader_epoch`. Tombstones at log
    offsets below `tombstones_below` have expired. `size` is the new estimated memory use of all the partition's groups,
    and `reserved` is the number of bytes now set aside for the offsets that open transactions will commit (T6).
    """

    partition: int
    groups: tuple[tuple[bytes, GroupState | None], ...]
    size: int
    base_offset: int
    leader_epoch: int
    written: tuple[WrittenOffset, ...] = ()
    tombstones_below: int = 0
    reserved: int = 0


GroupRecord: TypeAlias = GroupsCreated | CoordinatorsChanged | GroupsChanged


class BrokerRegistered(msgspec.Struct, frozen=True):
    """A broker registered (M1)."""

    broker: BrokerState


class BrokerFencingChanged(msgspec.Struct, frozen=True):
    """A broker was fenced or unfenced (M2)."""

    broker_id: int
    fenced: bool


class DiskStateChanged(msgspec.Struct, frozen=True):
    """A broker's disk became full or stalled, or recovered (M12)."""

    broker_id: int
    full: bool
    stalled: bool


class DemotionChanged(msgspec.Struct, frozen=True):
    """A broker was demoted or marked as slow, or has returned (M21)."""

    broker_id: int
    demoted: bool
    slow: Cause


class RosterChanged(msgspec.Struct, frozen=True):
    """A broker was added or removed, or started or stopped draining (M10)."""

    roster: Roster


class TopicCreated(msgspec.Struct, frozen=True):
    """A topic was created, with all its partitions (M7)."""

    topic: TopicState


class TopicDeleted(msgspec.Struct, frozen=True):
    """A topic was deleted. Its id is never reused."""

    topic_id: int


class ConfigsChanged(msgspec.Struct, frozen=True):
    """A topic's configuration was replaced with `configs`."""

    topic_id: int
    configs: dict[str, str]


class PartitionsAdded(msgspec.Struct, frozen=True):
    """Partitions were appended to a topic."""

    topic_id: int
    partitions: tuple[PartitionState, ...]


class PartitionsChanged(msgspec.Struct, frozen=True):
    """The new states of partitions whose replicas, leader, ISR, ELR or other fields changed (M0)."""

    topic_id: int
    partitions: tuple[PartitionState, ...]


class ClusterConfigsChanged(msgspec.Struct, frozen=True):
    """The cluster-wide topic defaults were replaced with `configs`."""

    configs: dict[str, str]


class BrokerConfigsChanged(msgspec.Struct, frozen=True):
    """The settings of a broker, or of `ALL_BROKERS`, were replaced with `configs`."""

    broker_id: int
    configs: dict[str, str]


class ProducerIdsChanged(msgspec.Struct, frozen=True):
    """Producer ids were allocated, or a producer's epoch was bumped (M6)."""

    producers: ProducerIds


class ManagedChanged(msgspec.Struct, frozen=True):
    """The new value of `MetadataImage.managed`."""

    keys: bytes


class BackupRecorded(msgspec.Struct, frozen=True):
    """A backup was completed at `time_ms`."""

    time_ms: int


class FeatureLevelSet(msgspec.Struct, frozen=True):
    """Commands and formats of this feature level may be used from now on (M9)."""

    level: int


class SecurityChanged(msgspec.Struct, frozen=True):
    """The users, tokens, ACLs and quotas were replaced with `view`."""

    view: SecurityView


class TransactionsChanged(msgspec.Struct, frozen=True):
    """The new states of transactional ids, with None for a removed id, and the new `history` if it has changed.

    See `TransactionsImage` for `oldest`.
    """

    states: dict[bytes, TransactionState | None]
    oldest: tuple[tuple[int, bytes], ...] = ()
    history: TransactionHistory | None = None


class RemoteChanged(msgspec.Struct, frozen=True):
    """The new value of `MetadataImage.remote`, which shares its unchanged parts with the old one."""

    remote: RemoteImage


TopicRecord: TypeAlias = TopicDeleted | ConfigsChanged | PartitionsAdded | PartitionsChanged
"""Records that refer to an existing topic."""
Record: TypeAlias = (
    BrokerRegistered
    | BrokerFencingChanged
    | DiskStateChanged
    | DemotionChanged
    | RosterChanged
    | TopicCreated
    | TopicRecord
    | ClusterConfigsChanged
    | BrokerConfigsChanged
    | ProducerIdsChanged
    | FeatureLevelSet
    | ManagedChanged
    | BackupRecorded
    | SecurityChanged
    | GroupRecord
    | TransactionsChanged
    | RemoteChanged
)
