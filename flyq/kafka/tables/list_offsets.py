"""ListOffsets and OffsetForLeaderEpoch messages. `V(n)` marks a field that exists from version n on."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated

from flyq.kafka.codec import Int8, Int16, Int32, Int64, Message, V


class ListOffsetsPartition(Message):
    partition_index: Int32 = 0
    current_leader_epoch: Annotated[Int32, V(4)] = -1
    timestamp: Int64 = -1


class ListOffsetsTopic(Message):
    name: str = ""
    partitions: Sequence[ListOffsetsPartition] = ()


class ListOffsetsRequest(Message):
    replica_id: Int32 = -1
    isolation_level: Annotated[Int8, V(2)] = 0
    topics: Sequence[ListOffsetsTopic] = ()


class ListOffsetsPartitionResult(Message):
    partition_index: Int32 = 0
    error_code: Int16 = 0
    timestamp: Int64 = -1
    offset: Int64 = -1
    leader_epoch: Annotated[Int32, V(4)] = -1


class ListOffsetsTopicResult(Message):
    name: str = ""
    partitions: Sequence[ListOffsetsPartitionResult] = ()


class ListOffsetsResponse(Message):
    throttle_time_ms: Annotated[Int32, V(2)] = 0
    topics: Sequence[ListOffsetsTopicResult] = ()


class EpochPartition(Message):
    partition: Int32 = 0
    current_leader_epoch: Int32 = -1
    leader_epoch: Int32 = -1


class EpochTopic(Message):
    topic: str = ""
    partitions: Sequence[EpochPartition] = ()


class OffsetForLeaderEpochRequest(Message):
    replica_id: Annotated[Int32, V(3)] = -1
    topics: Sequence[EpochTopic] = ()


class EpochPartitionResult(Message):
    error_code: Int16 = 0
    partition: Int32 = 0
    leader_epoch: Int32 = -1
    end_offset: Int64 = -1


class EpochTopicResult(Message):
    topic: str = ""
    partitions: Sequence[EpochPartitionResult] = ()


class OffsetForLeaderEpochResponse(Message):
    throttle_time_ms: Int32 = 0
    topics: Sequence[EpochTopicResult] = ()
