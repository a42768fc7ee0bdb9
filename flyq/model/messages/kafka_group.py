"""Group operations with Kafka's semantics (O6-O9). The native protocol does not expose them."""

from __future__ import annotations

from typing import Annotated, ClassVar

from msgspec import Meta, field

from flyq.model.limits import (
    MAX_ASSIGNED_PARTITIONS,
    MAX_CLASSIC_MEMBER_BYTES,
    MAX_CLASSIC_PROTOCOLS,
    MAX_GROUP_MEMBERS,
    MAX_KAFKA_SUBSCRIBED_TOPICS,
    MIN_CLASSIC_SESSION_MS,
)
from flyq.model.messages.core import Epoch, Message, Millis, Name, Result
from flyq.model.messages.group import (
    Generation,
    GroupId,
    InstanceId,
    MemberId,
    OptionalMemberId,
    Partitions,
    ProtocolName,
    TopicPattern,
)

Int32 = Annotated[int, Meta(ge=-(2**31), lt=2**31)]
Int64 = Annotated[int, Meta(ge=-(2**63), le=2**63 - 1)]
MemberData = Annotated[bytes, Meta(max_length=MAX_CLASSIC_MEMBER_BYTES)]
Protocols = Annotated[tuple[tuple[ProtocolName, MemberData], ...], Meta(max_length=MAX_CLASSIC_PROTOCOLS)]
"""The (protocol name, member metadata) pairs that a member supports, in order of preference."""


class JoinGroupRequest(Message):
    """Joins or rejoins a classic group.

    Attributes:
        member: Empty for a new member.
        require_member_id: A new dynamic member gets `MemberIdRequired` with its id, and must join again with that id.
        can_skip_assignment: The client understands `JoinGroupResponse.skip_assignment`.
        min_session_ms: The lowest `session_ms` that the Kafka listener is configured to allow.
    """

    group: GroupId
    member: OptionalMemberId
    protocol_type: ProtocolName
    protocols: Protocols
    session_ms: int
    rebalance_timeout_ms: Millis
    instance: InstanceId | None = None
    require_member_id: bool = False
    can_skip_assignment: bool = False
    min_session_ms: int = MIN_CLASSIC_SESSION_MS


class JoinGroupResponse(Message):
    """The member's id and the generation that it has joined.

    Only the group leader gets `members`: (member id, instance id, metadata). `skip_assignment` tells a restarted static
    leader not to compute an assignment, because the group keeps its current one.
    """

    member: bytes
    generation: Generation
    members: list[tuple[bytes, bytes | None, bytes]] = field(default_factory=list)
    skip_assignment: bool = False


class ClassicHeartbeatRequest(Message):
    """Extends the session. Fails with `RebalanceInProgress` when the member must rejoin."""

    group: GroupId
    member: bytes
    generation: int
    instance: bytes | None = None


class SyncGroupRequest(ClassicHeartbeatRequest):
    """Requests the member's assignment. The group leader also sends the assignments of all members."""

    assignments: Annotated[list[tuple[bytes, MemberData]], Meta(max_length=MAX_GROUP_MEMBERS)] = field(
        default_factory=list
    )
    protocol_type: bytes | None = None
    protocol: bytes | None = None


class SyncGroupResponse(Message):
    """The member's assignment, as the leader encoded it."""

    generation: Generation
    assignment: bytes


class LeaveGroupRequest(Message):
    """Removes `members`, given as (member id, instance id). The member id of a static member may be empty."""

    group: GroupId
    members: Annotated[list[tuple[bytes, bytes | None]], Meta(max_length=MAX_GROUP_MEMBERS)]
    reason: str = ""


class EvictMembersRequest(LeaveGroupRequest):
    """A `LeaveGroupRequest` that an administrator sends, and that is therefore audited."""


class LeaveGroupResponse(Message):
    """One result per member, in order."""

    members: list[Result]


class ConsumerHeartbeatRequest(Message):
    """A KIP-848 heartbeat. A field that is None is unchanged since the member's previous heartbeat.

    `owned` lists the partitions that the member holds. `topics` and `pattern` are its subscription.
    Member epochs, here and in the response, are in the 32-bit form that `kafka_member_epoch` returns.
    """

    share: ClassVar[bool] = False

    group: GroupId
    member: MemberId
    epoch: Annotated[int, Meta(ge=-2, lt=2**31)]
    owned: Partitions | None = None
    topics: Annotated[list[Name], Meta(max_length=MAX_KAFKA_SUBSCRIBED_TOPICS)] | None = None
    pattern: TopicPattern | None = None
    rebalance_timeout_ms: Millis = 300_000
    instance: InstanceId | None = None
    assignor: Name = ""


class NamedOffset(Result):
    """A partition by topic name, with its offset or error. Offset -1 means none."""

    topic: str = ""
    partition: int = 0
    offset: Int64 = -1
    leader_epoch: Epoch = -1
    metadata: bytes = b""


class ShareOffset(NamedOffset):
    """A share group's first unfinished offset. `next` is the first one that was never delivered."""

    topic_id: int = 0
    next: int = 0
    unfinished: int = 0


NamedOffsets = Annotated[list[NamedOffset], Meta(max_length=MAX_ASSIGNED_PARTITIONS)]


class KafkaCommitRequest(Message):
    """Commits offsets at the coordinator (O9). `generation` is negative for a client that is not a member."""

    group: GroupId
    partitions: NamedOffsets
    member: OptionalMemberId = b""
    generation: Int32 = -1
    instance: InstanceId | None = None


class KafkaOffsetsRequest(Message):
    """Reads committed offsets (O2). If `partitions` is None, it reads all topics that the principal may describe.

    With `require_stable`, a partition whose offset is part of an open transaction gets `UnstableOffset` (T6).
    With `share`, stored offsets are returned as `ShareOffset`. A group of the other type has none.
    """

    group: GroupId
    partitions: NamedOffsets | None = None
    require_stable: bool = False
    share: bool = False


class DeleteOffsetsRequest(Message):
    """Deletes offsets of topics that no member subscribes to."""

    group: GroupId
    partitions: NamedOffsets
    dry_run: bool = False


class AlterShareOffsetsRequest(Message):
    """Sets the start offsets of a share group without members, and creates the group if needed."""

    group: GroupId
    partitions: NamedOffsets


class DeleteShareOffsetsRequest(DeleteOffsetsRequest):
    """Deletes offsets of a share group without members. Each item stands for all partitions of its topic."""


class NamedOffsetsResponse(Message):
    """One result per partition, in order."""

    partitions: list[NamedOffset]
