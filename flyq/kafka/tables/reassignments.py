"""AlterPartitionReassignments and ListPartitionReassignments."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated

from flyq.kafka.codec import Int16, Int32, Message, V


class ReassignablePartition(Message):
    partition_index: Int32 = 0
    replicas: Sequence[Int32] | None = None


class ReassignableTopic(Message):
    name: str = ""
    partitions: Sequence[ReassignablePartition] = ()


class AlterPartitionReassignmentsRequest(Message):
    timeout_ms: Int32 = 60_000
    allow_replication_factor_change: Annotated[bool, V(1)] = True
    topics: Sequence[ReassignableTopic] = ()


class PartitionResult(Message):
    partition_index: Int32 = 0
    error_code: Int16 = 0
    error_message: str | None = None


class TopicResult(Message):
    name: str = ""
    partitions: Sequence[PartitionResult] = ()


class AlterPartitionReassignmentsResponse(Message):
    throttle_time_ms: Int32 = 0
    allow_replication_factor_change: Annotated[bool, V(1)] = True
    error_code: Int16 = 0
    error_message: str | None = None
    responses: Sequence[TopicResult] = ()


class ListedTopic(Message):
    name: str = ""
    partition_indexes: Sequence[Int32] = ()


class ListPartitionReassignmentsRequest(Message):
    timeout_ms: Int32 = 60_000
    topics: Sequence[ListedTopic] | None = None


class OngoingPartition(Message):
    partition_index: Int32 = 0
    replicas: Sequence[Int32] = ()
    adding_replicas: Sequence[Int32] = ()
    removing_replicas: Sequence[Int32] = ()


class OngoingTopic(Message):
    name: str = ""
    partitions: Sequence[OngoingPartition] = ()


class ListPartitionReassignmentsResponse(Message):
    throttle_time_ms: Int32 = 0
    error_code: Int16 = 0
    error_message: str | None = None
    topics: Sequence[OngoingTopic] = ()
