"""Messages about group coordinators, committed offsets and group administration (O1, O2, O4)."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, field

from flyq.model.limits import MAX_COMMIT_ENTRIES, MAX_GROUPS_PER_REQUEST, MAX_OFFSET_METADATA
from flyq.model.messages.core import (
    Configs,
    Epoch,
    Id,
    Message,
    Millis,
    Name,
    Number,
    PartitionRef,
    PartitionResult,
    Result,
)
from flyq.model.messages.group import Generation, GroupId, MemberId, Subscription

NO_OFFSET = -1
"""Nothing is committed."""

OffsetText = Annotated[bytes, Meta(max_length=MAX_OFFSET_METADATA)]
Groups = Annotated[list[GroupId], Meta(max_length=MAX_GROUPS_PER_REQUEST)]


class FindCoordinatorRequest(Message):
    """Any broker answers."""

    group: GroupId


class FindCoordinatorResponse(Result):
    """`coordinator` is a broker id (-1 = none now), `leader_epoch` that of the group's offsets partition."""

    coordinator: int = -1
    leader_epoch: Epoch = 0
    host: str = ""
    port: int = 0
    partition: Number = 0


class OffsetCommitPartition(Message):
    """`offset` is that of the next record to read; `leader_epoch` of the last one read. `previous`: see
    `OffsetCommitRequest`."""

    topic_id: Id
    partition: Number
    offset: Id
    leader_epoch: Epoch = -1
    metadata: OffsetText = b""
    previous: Id | None = None


class OffsetCommitRequest(Message):
    """Any broker takes it (commits of a broker share a command). A member gives its epoch; a retry keeps `epoch` and
    `seq` (O1). Without membership: `epoch` 0, and in each partition `previous`, the `index` that the last fetch or
    commit told (0 = nothing was committed)."""

    group: GroupId
    member: MemberId
    epoch: Annotated[int, Meta(ge=0, le=2**62)]
    seq: Annotated[int, Meta(ge=1, le=2**62)]
    partitions: Annotated[list[OffsetCommitPartition], Meta(min_length=1, max_length=MAX_COMMIT_ENTRIES)]
    timeout_ms: Millis = 30_000


class OffsetCommitResult(PartitionResult):
    """`index` names the entry that is committed now (0 = none)."""

    index: Id = 0


class OffsetCommitResponse(Message):
    """One result a partition, in order."""

    partitions: list[OffsetCommitResult] = field(default_factory=list)


class OffsetFetchRequest(Message):
    """Behind a barrier (O2). `partitions` None = all that the group has committed."""

    group: GroupId
    partitions: Annotated[list[PartitionRef], Meta(max_length=MAX_COMMIT_ENTRIES)] | None = None
    timeout_ms: Millis = 30_000


class CommittedPartition(PartitionResult):
    """`offset` -1 = nothing is committed. `initial`: it is the group's start offset, not a consumer's commit.
    `rewound`: it was moved back after a loss (O10). `position_epoch`: for the first fetch from it (C3)."""

    offset: int = NO_OFFSET
    leader_epoch: Epoch = -1
    metadata: bytes = b""
    time_ms: int = 0
    index: Id = 0
    initial: bool = False
    rewound: bool = False
    position_epoch: Epoch = -1


class OffsetFetchResponse(Message):
    """In the order asked for, or of topic ids and partitions."""

    partitions: list[CommittedPartition] = field(default_factory=list)


# -- operators ----------------------------------------------------------------------------------------------------


class ListGroupsRequest(Message):
    """Any broker answers for all groups, in the order of their ids. `after`: the last one of the page before."""

    after: bytes = b""


class GroupListing(Message):
    """`state`: `stable`, `rebalancing` (a member is away or lacks its target assignment) or `empty` (no members)."""

    group: bytes
    state: str = ""
    members: int = 0
    partitions: int = 0
    coordinator: int = -1
    classic: Generation | None = None


class ListGroupsResponse(Message):
    """`more`: ask again with `after` = the last group here."""

    groups: list[GroupListing] = field(default_factory=list)
    more: bool = False


class DescribeGroupsRequest(Message):
    """Any broker answers. `protocol_data`: return classic members' metadata and assignments without decoding them,
    and the `target` assignment of other members."""

    groups: Groups
    protocol_data: bool = False


class MemberInfo(Message):
    """`assigned` are (topic id, partition). Only Kafka clients have `subscription`, `metadata` and `assignment`."""

    member: bytes
    epoch: int = 0
    client_id: str = ""
    host: str = ""
    instance: bytes | None = None
    topics: list[str] = field(default_factory=list)
    assigned: list[tuple[int, int]] = field(default_factory=list)
    away: bool = False
    subscription: Subscription | None = None
    metadata: bytes = b""
    assignment: bytes = b""
    target: list[tuple[int, int]] = field(default_factory=list)


class GroupInfo(Result):
    """The error is `UnknownGroup` if the group does not exist."""

    group: bytes = b""
    state: str = ""
    coordinator: int = -1
    leader_epoch: Epoch = 0
    configs: Configs = field(default_factory=dict)
    members: list[MemberInfo] = field(default_factory=list)
    offsets: list[CommittedPartition] = field(default_factory=list)
    classic: Generation | None = None


class DescribeGroupsResponse(Message):
    """In the order asked for."""

    groups: list[GroupInfo] = field(default_factory=list)


class DeleteGroupsRequest(Message):
    """With all their offsets; only those without members."""

    groups: Groups
    timeout_ms: Millis = 30_000
    dry_run: bool = False


class GroupResult(Result):
    """What became of a group."""

    group: bytes = b""


class GroupResults(Message):
    """In the order asked for."""

    groups: list[GroupResult] = field(default_factory=list)


class RemoveMembersRequest(Message):
    """To the group's coordinator. `members` empty = all. They hear that they are fenced."""

    group: GroupId
    members: list[MemberId] = field(default_factory=list)
    timeout_ms: Millis = 30_000


class RemoveMembersResponse(Result):
    """How many are on their way out."""

    removed: int = 0


class ResetPartition(Message):
    """`offset` None takes the committed offset away. `expected`: the `index` that was seen (0 = none); None = no
    comparison."""

    topic_id: Id
    partition: Number
    offset: Id | None = None
    leader_epoch: Epoch = -1
    metadata: OffsetText = b""
    expected: Id | None = None


class ResetOffsetsRequest(Message):
    """All or nothing; only without members (`GroupNotEmpty`); makes the group."""

    group: GroupId
    partitions: Annotated[list[ResetPartition], Meta(min_length=1, max_length=MAX_COMMIT_ENTRIES)]
    timeout_ms: Millis = 30_000
    dry_run: bool = False


class AlterGroupRequest(Message):
    """Configuration of a group (assignor, session and heartbeat times)."""

    group: GroupId
    set_configs: Configs = field(default_factory=dict)
    remove_configs: Annotated[list[Name], Meta(max_length=20)] = field(default_factory=list)
    timeout_ms: Millis = 30_000
