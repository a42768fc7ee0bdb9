"""The messages of CreateTopics, DeleteTopics, CreatePartitions and DeleteRecords.

`V(first, last)` gives the API versions that have a field. `nullable` is the first version that allows null.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated

from flyq.kafka.codec import NO_UUID, Int8, Int16, Int32, Int64, Message, Uuid, V


class ReplicaAssignment(Message):
    partition_index: Int32 = 0
    broker_ids: Sequence[Int32] = ()


class NewConfig(Message):
    name: str = ""
    value: str | None = None


class NewTopic(Message):
    name: str = ""
    num_partitions: Int32 = -1
    replication_factor: Int16 = -1
    assignments: Sequence[ReplicaAssignment] = ()
    configs: Sequence[NewConfig] = ()


class CreateTopicsRequest(Message):
    topics: Sequence[NewTopic] = ()
    timeout_ms: Int32 = 30_000
    validate_only: bool = False


class CreatedConfig(Message):
    name: str = ""
    value: str | None = None
    read_only: bool = False
    config_source: Int8 = 0
    is_sensitive: bool = False


class CreatedTopic(Message):
    name: str = ""
    topic_id: Annotated[Uuid, V(7)] = NO_UUID
    error_code: Int16 = 0
    error_message: str | None = None
    num_partitions: Annotated[Int32, V(5)] = -1
    replication_factor: Annotated[Int16, V(5)] = -1
    configs: Annotated[Sequence[CreatedConfig] | None, V(5)] = ()
    topic_config_error_code: Annotated[Int16, V(5, tag=0)] = 0


class CreateTopicsResponse(Message):
    throttle_time_ms: Int32 = 0
    topics: Sequence[CreatedTopic] = ()


class TopicToDelete(Message):
    name: str | None = None
    topic_id: Uuid = NO_UUID


class DeleteTopicsRequest(Message):
    topics: Annotated[Sequence[TopicToDelete], V(6)] = ()
    topic_names: Annotated[Sequence[str], V(0, 5)] = ()
    timeout_ms: Int32 = 30_000


class DeletedTopic(Message):
    name: Annotated[str | None, V(nullable=6)] = None
    topic_id: Annotated[Uuid, V(6)] = NO_UUID
    error_code: Int16 = 0
    error_message: Annotated[str | None, V(5)] = None


class DeleteTopicsResponse(Message):
    throttle_time_ms: Int32 = 0
    responses: Sequence[DeletedTopic] = ()


class NewReplicas(Message):
    broker_ids: Sequence[Int32] = ()


class NewPartitions(Message):
    name: str = ""
    count: Int32 = 0
    assignments: Sequence[NewReplicas] | None = None


class CreatePartitionsRequest(Message):
    topics: Sequence[NewPartitions] = ()
    timeout_ms: Int32 = 30_000
    validate_only: bool = False


class CreatedPartitions(Message):
    name: str = ""
    error_code: Int16 = 0
    error_message: str | None = None


class CreatePartitionsResponse(Message):
    throttle_time_ms: Int32 = 0
    results: Sequence[CreatedPartitions] = ()


class DeleteRecordsPartition(Message):
    partition_index: Int32 = 0
    offset: Int64 = 0


class DeleteRecordsTopic(Message):
    name: str = ""
    partitions: Sequence[DeleteRecordsPartition] = ()


class DeleteRecordsRequest(Message):
    topics: Sequence[DeleteRecordsTopic] = ()
    timeout_ms: Int32 = 30_000


class LowWatermark(Message):
    partition_index: Int32 = 0
    low_watermark: Int64 = -1
    error_code: Int16 = 0


class TopicLowWatermarks(Message):
    name: str = ""
    partitions: Sequence[LowWatermark] = ()


class DeleteRecordsResponse(Message):
    throttle_time_ms: Int32 = 0
    topics: Sequence[TopicLowWatermarks] = ()
