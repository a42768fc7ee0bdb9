"""Messages of group membership: finding the coordinator, the classic protocol and KIP-848.

`V(first, last)` gives the message versions that have a field; `V(first)` means that version and all later ones.
`V(nullable=n)` means that the field may be null from version n on.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated

from flyq.kafka.codec import NO_UUID, Int8, Int16, Int32, Message, Uuid, V


class FindCoordinatorRequest(Message):
    key: Annotated[str, V(0, 3)] = ""
    key_type: Annotated[Int8, V(1)] = 0
    coordinator_keys: Annotated[Sequence[str], V(4)] = ()


class Coordinator(Message):
    key: str = ""
    node_id: Int32 = -1
    host: str = ""
    port: Int32 = -1
    error_code: Int16 = 0
    error_message: str | None = None


class FindCoordinatorResponse(Message):
    throttle_time_ms: Annotated[Int32, V(1)] = 0
    error_code: Annotated[Int16, V(0, 3)] = 0
    error_message: Annotated[str | None, V(1, 3)] = None
    node_id: Annotated[Int32, V(0, 3)] = -1
    host: Annotated[str, V(0, 3)] = ""
    port: Annotated[Int32, V(0, 3)] = -1
    coordinators: Annotated[Sequence[Coordinator], V(4)] = ()


class JoinProtocol(Message):
    name: str = ""
    metadata: bytes = b""


class JoinGroupRequest(Message):
    group_id: str = ""
    session_timeout_ms: Int32 = 0
    rebalance_timeout_ms: Annotated[Int32, V(1)] = -1
    member_id: str = ""
    group_instance_id: Annotated[str | None, V(5)] = None
    protocol_type: str = ""
    protocols: Sequence[JoinProtocol] = ()
    reason: Annotated[str | None, V(8)] = None


class JoinedMember(Message):
    member_id: str = ""
    group_instance_id: Annotated[str | None, V(5)] = None
    metadata: bytes = b""


class JoinGroupResponse(Message):
    throttle_time_ms: Annotated[Int32, V(2)] = 0
    error_code: Int16 = 0
    generation_id: Int32 = -1
    protocol_type: Annotated[str | None, V(7)] = None
    protocol_name: Annotated[str | None, V(nullable=7)] = None
    leader: str = ""
    skip_assignment: Annotated[bool, V(9)] = False
    member_id: str = ""
    members: Sequence[JoinedMember] = ()


class MemberAssignment(Message):
    member_id: str = ""
    assignment: bytes = b""


class SyncGroupRequest(Message):
    group_id: str = ""
    generation_id: Int32 = 0
    member_id: str = ""
    group_instance_id: Annotated[str | None, V(3)] = None
    protocol_type: Annotated[str | None, V(5)] = None
    protocol_name: Annotated[str | None, V(5)] = None
    assignments: Sequence[MemberAssignment] = ()


class SyncGroupResponse(Message):
    throttle_time_ms: Annotated[Int32, V(1)] = 0
    error_code: Int16 = 0
    protocol_type: Annotated[str | None, V(5)] = None
    protocol_name: Annotated[str | None, V(5)] = None
    assignment: bytes = b""


class HeartbeatRequest(Message):
    group_id: str = ""
    generation_id: Int32 = 0
    member_id: str = ""
    group_instance_id: Annotated[str | None, V(3)] = None


class HeartbeatResponse(Message):
    throttle_time_ms: Annotated[Int32, V(1)] = 0
    error_code: Int16 = 0


class LeavingMember(Message):
    member_id: str = ""
    group_instance_id: str | None = None
    reason: Annotated[str | None, V(5)] = None


class LeaveGroupRequest(Message):
    group_id: str = ""
    member_id: Annotated[str, V(0, 2)] = ""
    members: Annotated[Sequence[LeavingMember], V(3)] = ()


class LeaveResult(Message):
    member_id: str = ""
    group_instance_id: str | None = None
    error_code: Int16 = 0


class LeaveGroupResponse(Message):
    throttle_time_ms: Annotated[Int32, V(1)] = 0
    error_code: Int16 = 0
    members: Annotated[Sequence[LeaveResult], V(3)] = ()


class TopicPartitions(Message):
    topic_id: Uuid = NO_UUID
    partitions: Sequence[Int32] = ()


class ConsumerGroupHeartbeatRequest(Message):
    group_id: str = ""
    member_id: str = ""
    member_epoch: Int32 = 0
    instance_id: str | None = None
    rack_id: str | None = None
    rebalance_timeout_ms: Int32 = -1
    subscribed_topic_names: Sequence[str] | None = None
    subscribed_topic_regex: Annotated[str | None, V(1)] = None
    server_assignor: str | None = None
    topic_partitions: Sequence[TopicPartitions] | None = None


class Assignment(Message):
    topic_partitions: Sequence[TopicPartitions] = ()


class ConsumerGroupHeartbeatResponse(Message):
    throttle_time_ms: Int32 = 0
    error_code: Int16 = 0
    error_message: str | None = None
    member_id: str | None = None
    member_epoch: Int32 = 0
    heartbeat_interval_ms: Int32 = 0
    assignment: Assignment | None = None
