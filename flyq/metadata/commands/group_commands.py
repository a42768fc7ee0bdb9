"""Metadata commands for consumer groups (O1, O4).

A coordinator's command applies only while its leader epoch is current. Group, member and instance ids are arbitrary
bytes. Commit entries are encoded as arrays because a command can hold thousands.
"""

from __future__ import annotations

from typing import Annotated, TypeAlias

import msgspec
from msgspec import Meta

from flyq.metadata.commands.field_types import MAX_ID, Epoch, Number, PartitionName, TimeMs, TopicId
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

GroupId: TypeAlias = Annotated[bytes, Meta(min_length=1, max_length=MAX_GROUP_ID)]
MemberId: TypeAlias = Annotated[bytes, Meta(min_length=1, max_length=MAX_MEMBER_ID)]
InstanceId: TypeAlias = Annotated[bytes, Meta(min_length=1, max_length=MAX_INSTANCE_ID)]
TopicNames: TypeAlias = Annotated[
    list[Annotated[str, Meta(max_length=MAX_TOPIC_NAME, pattern=r"^[A-Za-z0-9._-]+\Z")]],
    Meta(max_length=MAX_KAFKA_SUBSCRIBED_TOPICS),
]
Text: TypeAlias = Annotated[str, Meta(max_length=255, pattern=r"^[ -~]*\Z")]
"""Printable ASCII (see `controller`)."""
Assigned: TypeAlias = Annotated[list[PartitionName], Meta(max_length=MAX_ASSIGNED_PARTITIONS)]
Offset: TypeAlias = Annotated[int, Meta(ge=0, le=MAX_ID)]
Index: TypeAlias = Annotated[int, Meta(ge=0, le=MAX_ID)]
RecordEpoch: TypeAlias = Annotated[int, Meta(ge=-1, le=2**31 - 1)]
OffsetText: TypeAlias = Annotated[bytes, Meta(max_length=MAX_OFFSET_METADATA)]


class CreateOffsetsTopic(msgspec.Struct, frozen=True, tag="create-offsets-topic", forbid_unknown_fields=True):
    """O5: `__consumer_offsets` and the state of groups begin; its topic id is the index of this command. Changes
    nothing when it is there."""

    partitions: Annotated[int, Meta(ge=1, le=MAX_OFFSETS_PARTITIONS)] = 16


class JoinGroup(msgspec.Struct, frozen=True, tag="join-group", forbid_unknown_fields=True, omit_defaults=True):
    """O4. A known member changes nothing. `session_ms` holds for all of the member's life. `assignor` counts
    when the group begins with this member. A static `instance` that has left (-2) is taken over with what it had."""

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
    """Set for a KIP-848 member; `topics` is what it resolves to."""


class SetMember(msgspec.Struct, frozen=True, tag="set-member", forbid_unknown_fields=True, omit_defaults=True):
    """O4: `assigned` are all partitions of the member now, if its epoch is `previous`. `topics`: its subscription, when
    that changed."""

    leader_epoch: Epoch
    group: GroupId
    member: MemberId
    previous: Index
    assigned: Assigned
    topics: TopicNames | None = None
    subscription: Subscription | None = None


class RemoveMember(msgspec.Struct, frozen=True, tag="remove-member", forbid_unknown_fields=True, omit_defaults=True):
    """O4. `away`: a static member left with -2 and may come back: it keeps what it was assigned, and may not commit."""

    leader_epoch: Epoch
    group: GroupId
    member: MemberId
    time_ms: TimeMs
    away: bool = False
    joined: Index | None = None
    """The first epoch of a KIP-848 member, so that a delayed command cannot remove it after it has rejoined."""


class SetGroup(msgspec.Struct, frozen=True, tag="set-group", forbid_unknown_fields=True, omit_defaults=True):
    """O4: a delta of the group's configuration. `expected` as in `AlterTopicConfigs`."""

    leader_epoch: Epoch
    group: GroupId
    set: Annotated[dict[Text, Text], Meta(max_length=20)] = {}
    remove: Annotated[list[Text], Meta(max_length=20)] = []
    expected: Annotated[dict[Text, Text | None], Meta(max_length=20)] | None = None
    time_ms: TimeMs | None = None
    """Needs feature level 6. If set, a group that does not exist is created."""


class DeleteGroup(msgspec.Struct, frozen=True, tag="delete-group", forbid_unknown_fields=True):
    """O4: with all its offsets; only without members."""

    leader_epoch: Epoch
    group: GroupId
    time_ms: TimeMs


class CommittedOffset(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """One partition of a commit. `previous`: index of the entry that a consumer without a group's membership replaces
    (0 = none); None in a member's commit."""

    topic_id: TopicId
    partition: Number
    offset: Offset
    leader_epoch: RecordEpoch = -1
    metadata: OffsetText = b""
    previous: Index | None = None


class Commit(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """One commit of one member, or of a consumer without membership (`epoch` 0 and `previous` in its offsets). `seq`
    rises with each new commit; a retry keeps `epoch` and `seq` (O1)."""

    group: GroupId
    member: MemberId
    epoch: Index
    seq: Annotated[int, Meta(ge=1, le=MAX_ID)]
    time_ms: TimeMs
    offsets: Annotated[list[CommittedOffset], Meta(min_length=1, max_length=MAX_COMMIT_ENTRIES)]


class CommitOffsets(msgspec.Struct, frozen=True, tag="commit-offsets", forbid_unknown_fields=True):
    """O1: commits of many groups and members, each partition judged alone. At most `MAX_COMMIT_ENTRIES` offsets."""

    commits: Annotated[list[Commit], Meta(max_length=MAX_COMMIT_ENTRIES)]


class OffsetReset(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """`offset` None takes the committed offset away. `expected`: index of the entry that was seen (0 = none), or None:
    no comparison."""

    topic_id: TopicId
    partition: Number
    offset: Offset | None
    leader_epoch: RecordEpoch = -1
    metadata: OffsetText = b""
    expected: Index | None = None


class ResetOffsets(msgspec.Struct, frozen=True, tag="reset-offsets", forbid_unknown_fields=True):
    """O4: set by an operator, or imported; all or nothing, only without members; makes the group."""

    leader_epoch: Epoch
    group: GroupId
    offsets: Annotated[list[OffsetReset], Meta(min_length=1, max_length=MAX_COMMIT_ENTRIES)]
    time_ms: TimeMs


class ExpireOffsets(msgspec.Struct, frozen=True, tag="expire-offsets", forbid_unknown_fields=True, omit_defaults=True):
    """O4, O5: takes away those `entries` (group, topic id, partition) of one offsets partition that are older than
    `before_ms` and whose groups have had no members since, and tombstones with log offsets below `tombstones_below`."""

    leader_epoch: Epoch
    partition: Number
    time_ms: TimeMs
    before_ms: TimeMs = 0
    entries: Annotated[list[tuple[GroupId, TopicId, Number]], Meta(max_length=MAX_COMMIT_ENTRIES)] = []
    tombstones_below: Offset = 0
    groups: Annotated[list[GroupId], Meta(max_length=MAX_COMMIT_ENTRIES)] = []
    """Removed if they have been unused since `before_ms`. Such groups exist only from feature level 6."""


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


class SetClassicGroup(msgspec.Struct, frozen=True, tag="set-classic-group", forbid_unknown_fields=True):
    """O6: removes, adds and replaces members, if the group's `classic_index` is `previous`."""

    leader_epoch: Epoch
    group: GroupId
    previous: Index
    generation: Generation
    removed: Annotated[list[MemberId], Meta(max_length=MAX_GROUP_MEMBERS)]
    members: Annotated[list[StoredMember], Meta(max_length=MAX_GROUP_MEMBERS)]
    time_ms: TimeMs


class KafkaOffset(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """One partition of a `KafkaCommit`. A negative offset other than -2 (earliest) deletes the committed one."""

    topic_id: TopicId
    partition: Number
    offset: Int64
    leader_epoch: RecordEpoch = -1
    metadata: OffsetText = b""


COMMIT_NUMBER_BITS = 42


class KafkaCommit(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """O9. The coordinator numbers commits in order of arrival. `generation` is the short epoch of a KIP-848 member,
    and negative for a client that is not a member."""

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
    """Deletes offsets even if the group has members, except those committed after the Raft index `seen`."""

    group: GroupId
    partitions: Assigned
    seen: Index
    time_ms: TimeMs


class Rewind(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Moves back the group's entry, if the command `index` wrote it."""

    group: GroupId
    index: Index
    offset: Offset


class RewindOffsets(msgspec.Struct, frozen=True, tag="rewind-offsets", forbid_unknown_fields=True):
    """O10: proposed by the partition's leader in `leader_epoch`. Needs feature level 6."""

    topic_id: TopicId
    partition: Number
    leader_epoch: Epoch
    rewinds: Annotated[list[Rewind], Meta(max_length=MAX_COMMIT_ENTRIES)]


GroupCommand: TypeAlias = (
    CreateOffsetsTopic
    | JoinGroup
    | SetMember
    | RemoveMember
    | SetGroup
    | DeleteGroup
    | CommitOffsets
    | ResetOffsets
    | ExpireOffsets
    | SetClassicGroup
    | CommitKafkaOffsets
    | DeleteOffsets
    | RewindOffsets
)
