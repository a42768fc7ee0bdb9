"""Messages that a transactional producer sends. `V(n)` marks a field that exists from API version n on."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated

from flyq.kafka.codec import Int16, Int32, Int64, Message, V
from flyq.kafka.tables.group_offsets import TopicResult


class AddedTopic(Message):
    name: str = ""
    partitions: Sequence[Int32] = ()


class AddPartitionsToTxnRequest(Message):
    """Versions 0 to 3, with Kafka's field names. Later versions have other fields, and only brokers send them."""

    v3_and_below_transactional_id: str = ""
    v3_and_below_producer_id: Int64 = -1
    v3_and_below_producer_epoch: Int16 = -1
    v3_and_below_topics: Sequence[AddedTopic] = ()


class AddedPartitionResult(Message):
    partition_index: Int32 = 0
    partition_error_code: Int16 = 0


class AddedTopicResult(Message):
    name: str = ""
    results_by_partition: Sequence[AddedPartitionResult] = ()


class AddPartitionsToTxnResponse(Message):
    throttle_time_ms: Int32 = 0
    results_by_topic_v3_and_below: Sequence[AddedTopicResult] = ()


class AddOffsetsToTxnRequest(Message):
    transactional_id: str = ""
    producer_id: Int64 = -1
    producer_epoch: Int16 = -1
    group_id: str = ""


class AddOffsetsToTxnResponse(Message):
    throttle_time_ms: Int32 = 0
    error_code: Int16 = 0


class EndTxnRequest(Message):
    transactional_id: str = ""
    producer_id: Int64 = -1
    producer_epoch: Int16 = -1
    committed: bool = False


class EndTxnResponse(Message):
    throttle_time_ms: Int32 = 0
    error_code: Int16 = 0
    producer_id: Annotated[Int64, V(5)] = -1
    producer_epoch: Annotated[Int16, V(5)] = -1


class TxnCommitPartition(Message):
    partition_index: Int32 = 0
    committed_offset: Int64 = 0
    committed_leader_epoch: Annotated[Int32, V(2)] = -1
    committed_metadata: str | None = None


class TxnCommitTopic(Message):
    name: str = ""
    partitions: Sequence[TxnCommitPartition] = ()


class TxnOffsetCommitRequest(Message):
    transactional_id: str = ""
    group_id: str = ""
    producer_id: Int64 = -1
    producer_epoch: Int16 = -1
    generation_id: Annotated[Int32, V(3)] = -1
    member_id: Annotated[str, V(3)] = ""
    group_instance_id: Annotated[str | None, V(3)] = None
    topics: Sequence[TxnCommitTopic] = ()


class TxnOffsetCommitResponse(Message):
    throttle_time_ms: Int32 = 0
    topics: Sequence[TopicResult] = ()
