"""The heartbeat with which a consumer joins, stays in and leaves a group (O4).

Group, member and instance ids are arbitrary bytes.
"""

from __future__ import annotations

from typing import Annotated, ClassVar, Literal

from msgspec import Meta, Struct, field

from flyq.model.errors import BrokerBusy, FlyqError
from flyq.model.limits import (
    MAX_ASSIGNED_PARTITIONS,
    MAX_GROUP_ID,
    MAX_INSTANCE_ID,
    MAX_KAFKA_SUBSCRIBED_TOPICS,
    MAX_MEMBER_ID,
    MAX_SUBSCRIBED_TOPICS,
    MAX_TOPIC_PATTERN,
)
from flyq.model.messages.core import Epoch, Id, Message, Millis, Name, Number, Result

JOIN, LEAVE, LEAVE_STATIC = 0, -1, -2
"""Special member epochs in a heartbeat: join, leave, and leave temporarily as a static member."""

ASSIGNING, AWAITING_RELEASE, ASSIGNED = 1, 2, 3
"""Values of `GroupHeartbeatResponse.progress`.

`ASSIGNING`: the member may be given more partitions shortly.
`AWAITING_RELEASE`: other members still own some of the partitions that are meant for this member.
`ASSIGNED`: the member has all its partitions.
"""

GroupId = Annotated[bytes, Meta(min_length=1, max_length=MAX_GROUP_ID)]
STATIC_PREFIX = b"flyq-static-"
"""The member id prefix of a static member that honours `STATIC_LEASE_SECONDS`. Member ids are stored in the metadata,
so a new coordinator also recognizes such members."""
STATIC_LEASE_SECONDS = 6.0
"""A member whose id starts with `STATIC_PREFIX` stops delivering records to the application this long after it sent
its last acknowledged heartbeat (O4). Clients and brokers must agree on this value."""

MemberId = Annotated[bytes, Meta(min_length=1, max_length=MAX_MEMBER_ID)]
Partitions = Annotated[list[tuple[Id, Number]], Meta(max_length=MAX_ASSIGNED_PARTITIONS)]
InstanceId = Annotated[bytes, Meta(min_length=1, max_length=MAX_INSTANCE_ID)]
OptionalMemberId = Annotated[bytes, Meta(max_length=MAX_MEMBER_ID)]
ProtocolName = Annotated[bytes, Meta(max_length=255)]
TopicPattern = Annotated[bytes, Meta(max_length=MAX_TOPIC_PATTERN)]
Phase = Literal["empty", "joining", "syncing", "stable"]

MAX_KAFKA_MEMBER_EPOCH = 2**31 - 1

CONSUMER = b"consumer"
"""The protocol type of a classic group of consumers."""

OTHER_PROTOCOL = "other_protocol"
"""A key in the details of an error that refuses a join because classic members and others exclude each other."""


def is_waiting(error: FlyqError) -> bool:
    """Return whether the error asks a client to wait until the members of the other protocol have left (O11)."""
    return isinstance(error, BrokerBusy) and OTHER_PROTOCOL in error.details


def kafka_member_epoch(epoch: int) -> int:
    """Map a member epoch, which is a Raft index, to the positive 32-bit integers of the Kafka protocol."""
    return epoch % MAX_KAFKA_MEMBER_EPOCH + 1


class Subscription(Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """What a KIP-848 member subscribes to: topic names, and a regular expression (empty for none)."""

    topics: Annotated[tuple[Name, ...], Meta(max_length=MAX_KAFKA_SUBSCRIBED_TOPICS)] = ()
    pattern: TopicPattern = b""


class Generation(Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The state of a group that uses Kafka's classic rebalance protocol, apart from its members (O6)."""

    number: Number = 0
    phase: Phase = "empty"
    protocol_type: ProtocolName = b""
    protocol: ProtocolName = b""
    leader: OptionalMemberId = b""


class GroupHeartbeatRequest(Message):
    """Joins, stays in or leaves a group.

    Attributes:
        epoch: The member's epoch, or `JOIN`, `LEAVE` or `LEAVE_STATIC`.
        seq: Increases with each of the member's requests.
        leader_epoch: The newest coordinator epoch that the member knows, or 0.
        owned: The partitions that the member has not released.
        topics: The member's subscription, or None if it is unchanged.
        instance: The group instance id of a static member, or None for a dynamic member.
        reason: Why the member leaves, for the group's history.
    """

    share: ClassVar[bool] = False

    group: GroupId
    member: MemberId
    epoch: Annotated[int, Meta(ge=-2, le=2**62)]
    seq: Id
    leader_epoch: Epoch = 0
    owned: Partitions = field(default_factory=list)
    topics: Annotated[list[Name], Meta(max_length=MAX_SUBSCRIBED_TOPICS)] | None = None
    rebalance_timeout_ms: Millis = 300_000
    instance: InstanceId | None = None
    assignor: Name = ""
    reason: str = ""


class GroupHeartbeatResponse(Result):
    """The response to the heartbeat with the same `seq`.

    On success, `epoch` and `assigned` are the member's current epoch and partitions. `session_ms` is the session
    timeout, measured from when the request was sent. The next heartbeat is due after `heartbeat_ms`.
    `pauses` describes each of the group's pauses for a log.
    """

    seq: Id = 0
    leader_epoch: Epoch = 0
    epoch: Annotated[int, Meta(ge=-2, le=2**62)] = 0
    assigned: Partitions = field(default_factory=list)
    session_ms: Millis = 0
    heartbeat_ms: Millis = 0
    progress: int = 0
    pauses: list[str] = field(default_factory=list)
