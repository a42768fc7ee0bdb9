"""Messages for backup and restore. `ClusterMetadata` is also stored in backups, so its fields must not change."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, field

from flyq.model.messages.core import (
    NO_EPOCH,
    Configs,
    Epoch,
    Id,
    Message,
    Millis,
    Name,
    NewTopic,
    Number,
    PartitionRef,
    PartitionResult,
    Size,
)
from flyq.model.messages.group import GroupId
from flyq.model.messages.offset import OffsetText, ShareState
from flyq.model.messages.security import AclInfo, QuotaInfo, Time, TokenChange, UserChange
from flyq.model.security import MAX_REVOCATIONS_PER_COMMAND
from flyq.model.standby import StandbyMarker

BackupId = Annotated[str, Meta(max_length=16, pattern=r"^[0-9a-f]{16}\Z")]


class ExportedTopic(Message):
    """A topic. `restored_from` is the id of its source backup, if any; `incomplete` marks an unfinished restore.

    A `standby` topic is incomplete, and `restored_from` is its marker (M19). No backup has such a topic.
    `failover` marks an incomplete topic whose offsets can be restored while their groups have members.
    """

    name: Name
    topic_id: Id
    created_ms: int
    partitions: Number
    replication_factor: Number
    configs: Configs
    restored_from: str = ""
    incomplete: bool = False
    standby: bool = False
    failover: bool = False


class ExportedOffset(PartitionRef):
    """A committed offset. The leader epoch is omitted because it has no meaning in another cluster.

    `initial` marks the group's start offset in the partition, as opposed to a consumer's commit.
    """

    offset: Id
    metadata: OffsetText = b""
    initial: bool = False
    share: ShareState | None = None


class ExportedGroup(Message):
    """A consumer group or share group, with the number of its members."""

    group: GroupId
    members: int
    configs: Configs
    offsets: list[ExportedOffset]
    share: bool = False

    @property
    def has_cancellations(self) -> bool:
        return any(entry.share and entry.share.cancelled for entry in self.offsets)

    @property
    def has_pages(self) -> bool:
        """Whether it has parked records."""
        return any(entry.share and entry.share.pages for entry in self.offsets)


class ClusterMetadata(Message):
    """The metadata in a backup.

    `brokers` is the number of brokers that can take new replicas. `broker_configs` are the topic defaults in the
    responding broker's config file, and `configs` are the cluster-wide topic defaults. `revocations` has the time of
    each user's last deletion, except for some up to `forgotten_ms`. `leader_epoch` is the highest of any partition;
    backups from before 0.9 lack it.
    """

    cluster_id: str
    brokers: int = 0
    broker_configs: Configs = field(default_factory=dict)
    configs: Configs = field(default_factory=dict)
    topics: list[ExportedTopic] = field(default_factory=list)
    groups: list[ExportedGroup] = field(default_factory=list)
    acls_enforced: bool = False
    users: list[UserChange] = field(default_factory=list)
    tokens: list[TokenChange] = field(default_factory=list)
    acls: list[AclInfo] = field(default_factory=list)
    quotas: list[QuotaInfo] = field(default_factory=list)
    revocations: dict[Name, Time] = field(default_factory=dict)
    forgotten_ms: Time = 0
    leader_epoch: Epoch = NO_EPOCH

    @property
    def has_revocations(self) -> bool:
        """Whether it records deleted users."""
        return bool(self.revocations or self.forgotten_ms)


class Lineage(Message):
    """Distinguishes a broker's data directory from its copies. Backups store it, with only the latest start.

    Attributes:
        directory_id: The same in every copy.
        place: Different in every copy. Outside Kubernetes, it also changes with a reboot.
        starts: A random name for each recent start of the broker, newest first.
        copies: How often the directory was found to have been copied.
    """

    directory_id: str
    place: str
    starts: Annotated[list[str], Meta(min_length=1)]
    copies: int = 0


class ExportMetadataRequest(Message):
    """Requests one page of the cluster's metadata. Pages after the first contain only groups.

    For later pages, pass the `index` of the first page's response and ask the same broker, so that all pages show the
    same metadata (T12). With an `index` of 0, the page shows the latest metadata. `lineage_only` omits the page.
    """

    page: Number = 0
    timeout_ms: Millis = 30_000
    index: Id = 0
    lineage_only: bool = False


class RestoreRisks(Message):
    """Which numbers of its source a restore would use again (M20). That matters only with a Kafka listener.

    Attributes:
        offsets: Those of lost records, unless the restore leaves a gap.
    """

    offsets: bool = False


class ExportMetadataResponse(Message):
    """The payload is `ClusterMetadata` as JSON, at Raft index `index`. `principal` is the caller.

    `next_page` is the page to request next, or 0 after the last page. `lineage` is the responding broker's.
    """

    index: int
    principal: str
    next_page: int = 0
    lineage: Lineage | None = None
    risks: RestoreRisks | None = None
    remote_store: bool = False
    """Whether the responding broker has `storage.remote_url`."""


class ExportRecordsRequest(PartitionRef):
    """Read stored batches from `offset` or the log start, whichever is higher.

    `last_epoch` is the leader epoch of the last record read, for truncation detection as in a fetch (C3).
    `cut` is the Raft index of the backup's metadata. It is required once transactions are in use (T12).
    `frozen` reads a topic after `freeze_topic`, once it has no pending write or open transaction (M14).
    """

    offset: Id = 0
    max_bytes: Size = 1 << 20
    leader_epoch: Epoch = NO_EPOCH
    last_epoch: Epoch = NO_EPOCH
    cut: Id | None = None
    frozen: bool = False


class ExportRecordsResponse(PartitionResult):
    """The payload holds the batches.

    Compaction may have removed a record because a newer one with the same key exists below `compactable_to`. A backup
    must therefore copy at least up to that offset. Tombstones below the offset `tombstone_horizon` may have expired.

    A backup's *cut* is the Raft index of its metadata (T12). In the log of `leader_epoch`, every transaction that ended
    by the cut has its marker below `log_end_offset`. A backup can use the batches only if its cut is at least
    `lowest_cut`. Unless `transactional` is set, they include no transactional batches or markers.
    """

    log_start_offset: int = 0
    log_end_offset: int = 0
    log_size: int = 0
    tombstone_horizon: int = 0
    compactable_to: int = 0
    leader_epoch: int = NO_EPOCH
    lowest_cut: int = 0
    transactional: bool = False


class RecordBackupRequest(Message):
    """Report that a backup was just completed, for the metric `flyq_last_backup_timestamp_seconds`.

    A standby passes the backup's `created_ms`, which is stored instead of the current time.
    """

    backup_id: BackupId
    timeout_ms: Millis = 30_000
    created_ms: Time | None = None


class RecordBackupResponse(Message):
    """The time of the backup is recorded."""


class RestoreRevocationsRequest(Message):
    """Add these fields of a backup's `ClusterMetadata` to the cluster's. No time is lowered, and no user is deleted."""

    revocations: Annotated[dict[Name, Time], Meta(max_length=MAX_REVOCATIONS_PER_COMMAND)] = field(default_factory=dict)
    forgotten_ms: Time = 0
    timeout_ms: Millis = 30_000


class RestoreRevocationsResponse(Message):
    """The revocations are in effect on the responding broker."""


class FreezeTopicRequest(Message):
    """Close a topic to clients, so that a restore can copy its records and replace it. This cannot be undone (M14)."""

    topic_id: Id
    timeout_ms: Millis = 30_000
    validate_only: bool = False


class FreezeTopicResponse(Message):
    """The topic is frozen in the metadata. Its leaders may not have applied that yet."""


class ReplacedTopic(Message):
    """A frozen topic whose records were copied. `leader_epochs` is the sum of the epochs in which they were read."""

    topic_id: Id
    leader_epochs: Id


class Opening(Message):
    """Decides the leader epoch in which a restored topic opens (M20).

    Attributes:
        source_epoch: The highest known leader epoch of the source.
        source_ms: When the source had that epoch.
        renamed: No client knows the topic from its source, so it keeps its epochs.
    """

    source_epoch: Epoch = NO_EPOCH
    source_ms: Id = 0
    renamed: bool = False


class RestoreTopicRequest(Message):
    """Create a topic for a restore. Until the restore is complete, only `restore_records` can use the topic.

    If `complete` is set to the topic's id, the request instead ends the restore and opens the topic to clients.
    `replaces` is a topic of the same name to delete in the step that creates the new one (M14).
    `standby` creates a standby topic with that marker (M19). `failover` is as in `ExportedTopic`.
    `opening` accompanies `complete`.
    """

    topic: NewTopic
    backup_id: BackupId
    complete: Id | None = None
    timeout_ms: Millis = 30_000
    validate_only: bool = False
    replaces: ReplacedTopic | None = None
    standby: StandbyMarker | None = None
    failover: bool = False
    opening: Opening | None = None


class RestoreTopicResponse(Message):
    """`topic_id` is 0 after a dry run."""

    topic_id: int


class StandbyUpdate(Message):
    """The marker, settings and partition count that a backup gives a standby topic.

    With `backup_id`, the topic becomes an ordinary incomplete restore of that backup.
    """

    marker: StandbyMarker
    configs: Configs
    partitions: Number
    backup_id: BackupId | None = None


class AlterStandbyRequest(Message):
    """Update a standby topic, or delete it if `update` is None. Any other topic is refused (M19)."""

    topic_id: Id
    update: StandbyUpdate | None
    timeout_ms: Millis = 30_000
    validate_only: bool = False


class AlterStandbyResponse(Message):
    """The change is committed."""


class RestoreRecordsRequest(PartitionRef):
    """Append the batches in the payload, provided that their first offset is the log end offset.

    Once the log end has reached `log_start_offset`, the records below that offset are deleted. `standby` must say
    whether the topic is a standby topic, so that a late standby run adds nothing during a failover (M19).
    """

    log_start_offset: Id = 0
    leader_epoch: Epoch = NO_EPOCH
    timeout_ms: Millis = 30_000
    standby: bool = False


class RestoreRecordsResponse(PartitionResult):
    """`next_offset` is the offset at which the restore continues. All records below it are committed."""

    next_offset: int = 0
