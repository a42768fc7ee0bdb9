"""Messages that list, describe and delete groups. `V(n)` marks a field that exists from version n on."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated

from msgspec import field

from flyq.kafka.codec import NO_UUID, Int8, Int16, Int32, Message, Uuid, V


class ListGroupsRequest(Message):
    states_filter: Annotated[Sequence[str], V(4)] = ()
    types_filter: Annotated[Sequence[str], V(5)] = ()


class ListedGroup(Message):
    group_id: str = ""
    protocol_type: str = ""
    group_state: Annotated[str, V(4)] = ""
    group_type: Annotated[str, V(5)] = ""


class ListGroupsResponse(Message):
    throttle_time_ms: Annotated[Int32, V(1)] = 0
    error_code: Int16 = 0
    groups: Sequence[ListedGroup] = ()


class DescribeGroupsRequest(Message):
    groups: Sequence[str] = ()
    include_authorized_operations: Annotated[bool, V(3)] = False


class ClassicMember(Message):
    member_id: str = ""
    group_instance_id: Annotated[str | None, V(4)] = None
    client_id: str = ""
    client_host: str = ""
    member_metadata: bytes = b""
    member_assignment: bytes = b""


class ClassicGroup(Message):
    error_code: Int16 = 0
    error_message: Annotated[str | None, V(6)] = None
    group_id: str = ""
    group_state: str = ""
    protocol_type: str = ""
    protocol_data: str = ""
    members: Sequence[ClassicMember] = ()
    authorized_operations: Annotated[Int32, V(3)] = -(2**31)


class DescribeGroupsResponse(Message):
    throttle_time_ms: Annotated[Int32, V(1)] = 0
    groups: Sequence[ClassicGroup] = ()


class ConsumerGroupDescribeRequest(Message):
    group_ids: Sequence[str] = ()
    include_authorized_operations: bool = False


class TopicPartitions(Message):
    topic_id: Uuid = NO_UUID
    topic_name: str = ""
    partitions: Sequence[Int32] = ()


class Assignment(Message):
    topic_partitions: Sequence[TopicPartitions] = ()


class ConsumerMember(Message):
    member_id: str = ""
    instance_id: str | None = None
    rack_id: str | None = None
    member_epoch: Int32 = 0
    client_id: str = ""
    client_host: str = ""
    subscribed_topic_names: Sequence[str] = ()
    subscribed_topic_regex: str | None = None
    assignment: Assignment = field(default_factory=Assignment)
    target_assignment: Assignment = field(default_factory=Assignment)
    member_type: Annotated[Int8, V(1)] = -1


class GroupSummary(Message):
    """The first fields in the description of a consumer group or share group."""

    error_code: Int16 = 0
    error_message: str | None = None
    group_id: str = ""
    group_state: str = ""
    group_epoch: Int32 = 0
    assignment_epoch: Int32 = 0
    assignor_name: str = ""


class ConsumerGroup(GroupSummary):
    members: Sequence[ConsumerMember] = ()
    authorized_operations: Int32 = -(2**31)


class ConsumerGroupDescribeResponse(Message):
    throttle_time_ms: Int32 = 0
    groups: Sequence[ConsumerGroup] = ()


class DeleteGroupsRequest(Message):
    groups_names: Sequence[str] = ()


class DeleteResult(Message):
    group_id: str = ""
    error_code: Int16 = 0


class DeleteGroupsResponse(Message):
    throttle_time_ms: Int32 = 0
    results: Sequence[DeleteResult] = ()
