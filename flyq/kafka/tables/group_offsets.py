"""Messages that commit, fetch and delete the offsets of a group.

`V(first, last)` gives the API versions that have a field. `nullable` is the first version that allows null.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated

from flyq.kafka.codec import Int16, Int32, Int64, Message, V


class CommitPartition(Message):
    partition_index: Int32 = 0
    committed_offset: Int64 = 0
    committed_leader_epoch: Annotated[Int32, V(6)] = -1
    committed_metadata: str | None = None


class CommitTopic(Message):
    name: str = ""
    partitions: Sequence[CommitPartition] = ()


class OffsetCommitRequest(Message):
    group_id: str = ""
    generation_id_or_member_epoch: Int32 = -1
    member_id: str = ""
    group_instance_id: Annotated[str | None, V(7)] = None
    retention_time_ms: Annotated[Int64, V(2, 4)] = -1
    topics: Sequence[CommitTopic] = ()


class PartitionResult(Message):
    partition_index: Int32 = 0
    error_code: Int16 = 0


class TopicResult(Message):
    name: str = ""
    partitions: Sequence[PartitionResult] = ()


class OffsetCommitResponse(Message):
    throttle_time_ms: Annotated[Int32, V(3)] = 0
    topics: Sequence[TopicResult] = ()


class TopicQuery(Message):
    name: str = ""
    partition_indexes: Sequence[Int32] = ()


class GroupQuery(Message):
    group_id: str = ""
    member_id: Annotated[str | None, V(9)] = None
    member_epoch: Annotated[Int32, V(9)] = -1
    topics: Sequence[TopicQuery] | None = None


class OffsetFetchRequest(Message):
    group_id: Annotated[str, V(0, 7)] = ""
    topics: Annotated[Sequence[TopicQuery] | None, V(0, 7, nullable=2)] = None
    groups: Annotated[Sequence[GroupQuery], V(8)] = ()
    require_stable: Annotated[bool, V(7)] = False


class PartitionOffset(Message):
    partition_index: Int32 = 0
    committed_offset: Int64 = -1
    committed_leader_epoch: Annotated[Int32, V(5)] = -1
    metadata: str | None = None
    error_code: Int16 = 0


class TopicOffsets(Message):
    name: str = ""
    partitions: Sequence[PartitionOffset] = ()


class GroupOffsets(Message):
    group_id: str = ""
    topics: Sequence[TopicOffsets] = ()
    error_code: Int16 = 0


class OffsetFetchResponse(Message):
    throttle_time_ms: Annotated[Int32, V(3)] = 0
    topics: Annotated[Sequence[TopicOffsets], V(0, 7)] = ()
    error_code: Annotated[Int16, V(2, 7)] = 0
    groups: Annotated[Sequence[GroupOffsets], V(8)] = ()


class DeletePartition(Message):
    partition_index: Int32 = 0


class DeleteTopic(Message):
    name: str = ""
    partitions: Sequence[DeletePartition] = ()


class OffsetDeleteRequest(Message):
    group_id: str = ""
    topics: Sequence[DeleteTopic] = ()


class OffsetDeleteResponse(Message):
    error_code: Int16 = 0
    throttle_time_ms: Int32 = 0
    topics: Sequence[TopicResult] = ()
