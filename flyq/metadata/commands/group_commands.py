"""Metadata commands for consumer groups (O1, O4).

A command's `leader_epoch` is that of the group's `__consumer_offsets` partition, unless stated otherwise. The command
applies only while that epoch is current. A member's epoch is a Raft index. Group, member and instance ids are arbitrary
bytes. Commit entries are encoded as arrays because a command can hold thousands.
"""

from __future__ import annotations

from typing import Annotated, TypeAlias

import msgspec
from msgspec import Meta

from flyq.metadata.commands.field_types import MAX_ID, Epoch, PartitionName, PartitionNumber, TimeMs, TopicId
from flyq.model.limits import (
    MAX_ASSIGNED_PARTITIONS,
    MAX_COMMIT_ENTRIES,
    MAX_GROUP_ID,
    MAX_GROUP_MEMBERS,
    MAX_INSTANCE_ID,
    MAX_KAFKA_SUBSCRIBED_TOPICS,
    MAX_MEMBER_ID,
    MAX_OFFSET_METADATA,
    MAX_OFFSETS_PARTITIONS,
    MAX_TOPIC_NAME,
)
from flyq.model.messages.group import Generation, OptionalMemberId, Subscription
from flyq.model.messages.kafka_group import Int32, Int64, MemberData, Protocols
from flyq.model.messages.offset import ShareState
from flyq.model.messages.pause import Reason, Scope

GroupId: TypeAlias = Annotated[bytes, Meta(min_length=1, max_length=MAX_GROUP_ID)]
MemberId: TypeAlias = Annotated[bytes, Meta(min_length=1, max_length=MAX_MEMBER_ID)]
InstanceId: TypeAlias = Annotated[bytes, Meta(min_length=1, max_length=MAX_INSTANCE_ID)]
TopicNames: TypeAlias = Annotated[
    list[Annotated[str, Meta(max_length=MAX_TOPIC_NAME, pattern=r"^[A-Za-z0-9._-]+\Z")]],
    Meta(max_length=MAX_KAFKA_SUBSCRIBED_TOPICS),
]
Text: TypeAlias = Annotated[str, Meta(max_length=255, pattern=r"^[ -~]*\Z")]
"""Printable ASCII, so that handling it does not depend on the Unicode version (R6)."""
PartitionList: TypeAlias = Annotated[list[PartitionName], Meta(max_length=MAX_ASSIGNED_PARTITIONS)]
Offset: TypeAlias = Annotated[int, Meta(ge=0, le=MAX_ID)]
RaftIndex: TypeAlias = Annotated[int, Meta(ge=0, le=MAX_ID)]
RecordEpoch: TypeAlias = Annotated[int, Meta(ge=-1, le=2**31 - 1)]
OffsetMetadata: TypeAlias = Annotated[bytes, Meta(max_length=MAX_OFFSET_METADATA)]


class CreateOffsetsTopic(msgspec.Struct, frozen=True, tag="create-offsets-topic", forbid_unknown_fields=True):
    """O5: create `__consumer_offsets` unless it exists. Its topic id is the Raft index of this command."""

    partitions: Annotated[int, Meta(ge=1, le=MAX_OFFSETS_PARTITIONS)] = 16


class SpreadCoordinators(msgspec.Struct, frozen=True, tag="spread-coordinators", forbid_unknown_fields=True):
    """O5: even out the coordinators over the healthy brokers. Needs feature level 12."""


class JoinGroup(msgspec.Struct, frozen=True, tag="join-group", forbid_unknown_fields=True, omit_defaults=True):
    """O4: add a member. If the member id is already in the group, the command changes nothing.

    Attributes:
        session_ms: The session timeout, which is fixed for as long as the member stays in the group.
        instance: If a static member with this id has left temporarily, the new member inherits its assignment.
        assignor: Applies only if the group has no other members.
    """

    leader_epoch: Epoch
    group: GroupId
    member: MemberId
    topics: TopicNames
    rebalance_timeout_ms: TimeMs
    session_ms: TimeMs
    instance: InstanceId | None = None
    client_id: Text = ""
    host: Text = ""
    assignor: Annotated[str, Meta(max_length=100, pattern=r"^[ -~]*\Z")] = ""
    subscription: Subscription | None = None
    """Set for a KIP-848 member. `topics` then lists the topics that this subscription matches."""
    share: bool = False
    """The member is a worker, and the group must be or become a share group (Q12)."""


class SetMember(msgspec.Struct, frozen=True, tag="set-member", forbid_unknown_fields=True, omit_defaults=True):
    """O4: replace a member's assignment, if the member's current epoch equals `previous`.

    `topics`, if set, is the member's new subscription.
    """

    leader_epoch: Epoch
    group: GroupId
    member: MemberId
    previous: RaftIndex
    assigned: PartitionList
    topics: TopicNames | None = None
    subscription: Subscription | None = None


class RemoveMember(msgspec.Struct, frozen=True, tag="remove-member", forbid_unknown_fields=True, omit_defaults=True):
    """O4: remove a member.

    With `left_temporarily`, a static member is only marked as absent: it keeps its partitions, but cannot commit.
    """

    leader_epoch: Epoch
    group: GroupId
    member: MemberId
    time_ms: TimeMs
    left_temporarily: bool = msgspec.field(default=False, name="away")
    joined: RaftIndex | None = None
    """The epoch in which a KIP-848 member joined. A delayed command then cannot remove the member after a rejoin."""


class SetGroup(msgspec.Struct, frozen=True, tag="set-group", forbid_unknown_fields=True, omit_defaults=True):
    """O4: set and remove keys of a group's configuration.

    `expected`, if given, holds the required current values, with None for a key that must be unset.
    """

    leader_epoch: Epoch
    group: GroupId
    set: Annotated[dict[Text, Text], Meta(max_length=20)] = {}
    remove: Annotated[list[Text], Meta(max_length=20)] = []
    expected: Annotated[dict[Text, Text | None], Meta(max_length=20)] | None = None
    time_ms: TimeMs | None = None
    """If this is set, the command creates the group unless it exists. Setting it needs feature level 6."""


class DeleteGroup(msgspec.Struct, frozen=True, tag="delete-group", forbid_unknown_fields=True):
    """O4: delete an empty group with all its offsets."""

    leader_epoch: Epoch
    group: GroupId
    time_ms: TimeMs


class CommittedOffset(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """One partition of a commit.

    `leader_epoch` is the consumed record's epoch. `previous` is None if a group member commits. A non-member sets it to
    the Raft index of the committed offset that it expects to replace, or to 0 if it expects none.
    """

    topic_id: TopicId
    partition: PartitionNumber
    offset: Offset
    leader_epoch: RecordEpoch = -1
    metadata: OffsetMetadata = b""
    previous: RaftIndex | None = None


class Commit(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """One commit by a member, or by a non-member, which sends `epoch` 0 and sets `previous` in its offsets.

    `epoch` is the member's epoch. `seq` increases with each new commit. A retry keeps its `epoch` and `seq` (O1).
    """

    group: GroupId
    member: MemberId
    epoch: RaftIndex
    seq: Annotated[int, Meta(ge=1, le=MAX_ID)]
    time_ms: TimeMs
    offsets: Annotated[list[CommittedOffset], Meta(min_length=1, max_length=MAX_COMMIT_ENTRIES)]


class CommitOffsets(msgspec.Struct, frozen=True, tag="commit-offsets", forbid_unknown_fields=True):
    """O1: commit up to `MAX_COMMIT_ENTRIES` offsets of any groups. Each partition is validated independently."""

    commits: Annotated[list[Commit], Meta(max_length=MAX_COMMIT_ENTRIES)]


class OffsetReset(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """One partition of a reset. An `offset` of None deletes the committed offset.

    `expected`, if set, must be the Raft index of the current committed offset, or 0 if there is none.
    """

    topic_id: TopicId
    partition: PartitionNumber
    offset: Offset | None
    leader_epoch: RecordEpoch = -1
    metadata: OffsetMetadata = b""
    expected: RaftIndex | None = None


class ResetOffsets(msgspec.Struct, frozen=True, tag="reset-offsets", forbid_unknown_fields=True, omit_defaults=True):
    """O4: atomically set or delete offsets of an empty group, for a reset or an import. Creates the group if needed."""

    leader_epoch: Epoch
    group: GroupId
    offsets: Annotated[list[OffsetReset], Meta(min_length=1, max_length=MAX_COMMIT_ENTRIES)]
    time_ms: TimeMs
    share: list[ShareState | None] | None = None
    """If set, the group must be or become a share group, and this has the state for each of `offsets` (Q12)."""
    pause: RaftIndex = 0
    """If set, the group may have members, but must have released this pause. The command also ends it (O13)."""


class PauseGroup(msgspec.Struct, frozen=True, tag="pause-group", forbid_unknown_fields=True, omit_defaults=True):
    """O12: add a `Pause`, whose index is that of this command. Needs feature level 14."""

    group: GroupId
    time_ms: TimeMs
    user: str = ""
    reason: Reason = ""
    topics: Scope = {}
    until_ms: TimeMs = 0
    for_reset: bool = False
    fence_ms: TimeMs = 0


class ResumeGroup(msgspec.Struct, frozen=True, tag="resume-group", forbid_unknown_fields=True, omit_defaults=True):
    """O12: resume `topics`, or everything if that is empty, in all pauses but those of resets. Needs level 14."""

    group: GroupId
    time_ms: TimeMs
    topics: Scope = {}


class EndPause(msgspec.Struct, frozen=True, tag="end-pause", forbid_unknown_fields=True):
    """O12: remove the pause with this index, after its deadline or a failed reset. Needs feature level 14."""

    group: GroupId
    pause: RaftIndex
    time_ms: TimeMs


class StoreStarts(msgspec.Struct, frozen=True, tag="store-starts", forbid_unknown_fields=True):
    """O12: store each (topic id, partition, offset) in which a running group has no offset. Needs feature level 14."""

    group: GroupId
    starts: Annotated[list[tuple[TopicId, PartitionNumber, Offset]], Meta(max_length=MAX_COMMIT_ENTRIES)]
    time_ms: TimeMs


class StoreEnds(msgspec.Struct, frozen=True, tag="store-ends", forbid_unknown_fields=True):
    """O12: add to `GroupState.ends`, for the partitions without an offset. Needs feature level 14."""

    group: GroupId
    ends: Annotated[list[tuple[TopicId, PartitionNumber, Offset]], Meta(max_length=MAX_COMMIT_ENTRIES)]


class NameLateMembers(msgspec.Struct, frozen=True, tag="name-late-members", forbid_unknown_fields=True):
    """O12: replace `Pause.late`. Needs feature level 14."""

    group: GroupId
    pause: RaftIndex
    members: Annotated[tuple[MemberId, ...], Meta(max_length=MAX_GROUP_MEMBERS)]


class ExpireOffsets(msgspec.Struct, frozen=True, tag="expire-offsets", forbid_unknown_fields=True, omit_defaults=True):
    """O4, O5: delete expired offsets and tombstones of one `__consumer_offsets` partition.

    Each of `entries` (group, topic id, partition) is deleted if it was committed before `before_ms` and its group has
    been empty since then. Tombstones at log offsets below `tombstones_below` are dropped.
    """

    leader_epoch: Epoch
    partition: PartitionNumber
    time_ms: TimeMs
    before_ms: TimeMs = 0
    entries: Annotated[list[tuple[GroupId, TopicId, PartitionNumber]], Meta(max_length=MAX_COMMIT_ENTRIES)] = []
    tombstones_below: Offset = 0
    groups: Annotated[list[GroupId], Meta(max_length=MAX_COMMIT_ENTRIES)] = []
    """Groups to remove if they have been unused since `before_ms`. Such groups exist only from feature level 6."""


class StoredMember(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A member of a classic group."""

    member: MemberId
    instance: InstanceId | None
    client_id: Text
    host: Text
    session_ms: TimeMs
    rebalance_timeout_ms: TimeMs
    protocols: Protocols
    assignment: MemberData = b""


class SetClassicGroup(
    msgspec.Struct, frozen=True, tag="set-classic-group", forbid_unknown_fields=True, omit_defaults=True
):
    """O6: remove, add and replace members of a classic group.

    It applies only if `previous` is the Raft index of the group's last `SetClassicGroup`, or 0 if there is none.
    """

    leader_epoch: Epoch
    group: GroupId
    previous: RaftIndex
    generation: Generation
    removed: Annotated[list[MemberId], Meta(max_length=MAX_GROUP_MEMBERS)]
    members: Annotated[list[StoredMember], Meta(max_length=MAX_GROUP_MEMBERS)]
    time_ms: TimeMs
    applied_pauses: RaftIndex = 0
    """The group's `unapplied_pauses` when the assignments were made (O12)."""


class KafkaOffset(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """One partition of a `KafkaCommit`. A negative offset other than -2 (earliest) deletes the committed offset."""

    topic_id: TopicId
    partition: PartitionNumber
    offset: Int64
    leader_epoch: RecordEpoch = -1
    metadata: OffsetMetadata = b""


COMMIT_NUMBER_BITS = 42


class KafkaCommit(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """O9: one commit by a Kafka client. The coordinator assigns `number` in order of arrival.

    `generation` is a classic member's generation, or a KIP-848 member's epoch shortened to 32 bits. It is
    negative for a client that is not a member.
    """

    leader_epoch: Epoch
    number: Annotated[int, Meta(ge=0, lt=2**COMMIT_NUMBER_BITS)]
    group: GroupId
    member: OptionalMemberId
    instance: InstanceId | None
    generation: Int32
    time_ms: TimeMs
    offsets: Annotated[list[KafkaOffset], Meta(min_length=1, max_length=MAX_COMMIT_ENTRIES)]


class CommitKafkaOffsets(msgspec.Struct, frozen=True, tag="commit-kafka-offsets", forbid_unknown_fields=True):
    """O9: like `CommitOffsets`, for Kafka clients."""

    commits: Annotated[list[KafkaCommit], Meta(max_length=MAX_COMMIT_ENTRIES)]


class DeleteOffsets(msgspec.Struct, frozen=True, tag="delete-offsets", forbid_unknown_fields=True):
    """Delete offsets even if the group has members. Offsets committed after the Raft index `seen` are kept."""

    group: GroupId
    partitions: PartitionList
    seen: RaftIndex
    time_ms: TimeMs


class Rewind(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Move the group's offset back to `offset`, unless the group committed again after the Raft index `index`."""

    group: GroupId
    index: RaftIndex
    offset: Offset


class RewindOffsets(msgspec.Struct, frozen=True, tag="rewind-offsets", forbid_unknown_fields=True):
    """O10: move committed offsets back after a data partition lost records. Needs feature level 6.

    That partition's leader proposes this. `leader_epoch` is that partition's epoch, and must still be current.
    """

    topic_id: TopicId
    partition: PartitionNumber
    leader_epoch: Epoch
    rewinds: Annotated[list[Rewind], Meta(max_length=MAX_COMMIT_ENTRIES)]


class Checkpoint(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Q2: replace the entry whose index is `origin`, unless its `seq` is as high. The entry keeps that index."""

    group: GroupId
    topic_id: TopicId
    partition: PartitionNumber
    leader_epoch: Epoch
    origin: RaftIndex
    seq: Annotated[int, Meta(ge=1, le=MAX_ID)]
    offset: Offset
    state: ShareState


class ShareStart(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Q1: store a start offset, if the group has none and `member` is still in the group."""

    group: GroupId
    topic_id: TopicId
    partition: PartitionNumber
    leader_epoch: Epoch
    member: MemberId
    offset: Offset


class CheckpointShares(msgspec.Struct, frozen=True, tag="checkpoint-shares", forbid_unknown_fields=True):
    """Store the progress of share groups. Each item's `leader_epoch` is its data partition's, and must be current."""

    time_ms: TimeMs
    checkpoints: Annotated[list[Checkpoint], Meta(max_length=MAX_COMMIT_ENTRIES)]
    starts: Annotated[list[ShareStart], Meta(max_length=MAX_COMMIT_ENTRIES)]


GroupCommand: TypeAlias = (
    CreateOffsetsTopic
    | SpreadCoordinators
    | JoinGroup
    | SetMember
    | RemoveMember
    | SetGroup
    | DeleteGroup
    | CommitOffsets
    | ResetOffsets
    | PauseGroup
    | ResumeGroup
    | EndPause
    | StoreStarts
    | StoreEnds
    | NameLateMembers
    | ExpireOffsets
    | SetClassicGroup
    | CommitKafkaOffsets
    | DeleteOffsets
    | RewindOffsets
    | CheckpointShares
)
