"""The messages of a share group's members and offsets (KIP-932)."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated

from msgspec import field

from flyq.kafka.codec import NO_UUID, Int16, Int32, Int64, Message, Uuid, V
from flyq.kafka.tables.group_admin import Assignment, GroupSummary


class ShareGroupHeartbeatRequest(Message):
    """Its response has the same fields as `ConsumerGroupHeartbeatResponse`."""

    group_id: str = ""
    member_id: str = ""
    member_epoch: Int32 = 0
    rack_id: str | None = None
    subscribed_topic_names: Sequence[str] | None = None


class ShareGroupDescribeRequest(Message):
    group_ids: Sequence[str] = ()
    include_authorized_operations: bool = False


class ShareMember(Message):
    member_id: str = ""
    rack_id: str | None = None
    member_epoch: Int32 = 0
    client_id: str = ""
    client_host: str = ""
    subscribed_topic_names: Sequence[str] = ()
    assignment: Assignment = field(default_factory=Assignment)


class ShareGroup(GroupSummary):
    members: Sequence[ShareMember] = ()
    authorized_operations: Int32 = -(2**31)


class ShareGroupDescribeResponse(Message):
    throttle_time_ms: Int32 = 0
    groups: Sequence[ShareGroup] = ()


class TopicQuery(Message):
    topic_name: str = ""
    partitions: Sequence[Int32] = ()


class GroupQuery(Message):
    group_id: str = ""
    topics: Sequence[TopicQuery] | None = None


class DescribeShareGroupOffsetsRequest(Message):
    groups: Sequence[GroupQuery] = ()


class PartitionOffset(Message):
    partition_index: Int32 = 0
    start_offset: Int64 = -1
    leader_epoch: Int32 = 0
    lag: Annotated[Int64, V(1)] = -1
    error_code: Int16 = 0
    error_message: str | None = None


class TopicOffsets(Message):
    topic_name: str = ""
    topic_id: Uuid = NO_UUID
    partitions: Sequence[PartitionOffset] = ()


class GroupOffsets(Message):
    group_id: str = ""
    topics: Sequence[TopicOffsets] = ()
    error_code: Int16 = 0
    error_message: str | None = None


class DescribeShareGroupOffsetsResponse(Message):
    throttle_time_ms: Int32 = 0
    groups: Sequence[GroupOffsets] = ()


class StartOffset(Message):
    partition_index: Int32 = 0
    start_offset: Int64 = 0


class TopicStartOffsets(Message):
    topic_name: str = ""
    partitions: Sequence[StartOffset] = ()


class AlterShareGroupOffsetsRequest(Message):
    group_id: str = ""
    topics: Sequence[TopicStartOffsets] = ()


class AlteredPartition(Message):
    partition_index: Int32 = 0
    error_code: Int16 = 0
    error_message: str | None = None


class AlteredTopic(Message):
    topic_name: str = ""
    topic_id: Uuid = NO_UUID
    partitions: Sequence[AlteredPartition] = ()


class AlterShareGroupOffsetsResponse(Message):
    throttle_time_ms: Int32 = 0
    error_code: Int16 = 0
    error_message: str | None = None
    responses: Sequence[AlteredTopic] = ()


class TopicName(Message):
    topic_name: str = ""


class DeleteShareGroupOffsetsRequest(Message):
    group_id: str = ""
    topics: Sequence[TopicName] = ()


class DeletedTopic(Message):
    topic_name: str = ""
    topic_id: Uuid = NO_UUID
    error_code: Int16 = 0
    error_message: str | None = None


class DeleteShareGroupOffsetsResponse(Message):
    throttle_time_ms: Int32 = 0
    error_code: Int16 = 0
    error_message: str | None = None
    responses: Sequence[DeletedTopic] = ()
