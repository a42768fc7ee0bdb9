"""The wire layouts of Kafka's Produce and InitProducerId messages.

The Produce handler has its own hand-written parser and encoder. Tests check those against the classes here.
`V(n)` marks a field that exists from API version n on.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated

from msgspec import field

from flyq.kafka.codec import Int16, Int32, Int64, Message, V
from flyq.kafka.tables.leader_hints import CurrentLeader, NodeEndpoint


class ProducePartition(Message):
    index: Int32 = 0
    records: bytes | None = None


class ProduceTopic(Message):
    name: str = ""
    partition_data: Sequence[ProducePartition] = ()


class ProduceRequest(Message):
    transactional_id: Annotated[str | None, V(3)] = None
    acks: Int16 = -1
    timeout_ms: Int32 = 30_000
    topic_data: Sequence[ProduceTopic] = ()


class RecordError(Message):
    batch_index: Int32 = 0
    batch_index_error_message: str | None = None


class ProducePartitionResult(Message):
    index: Int32 = 0
    error_code: Int16 = 0
    base_offset: Int64 = -1
    log_append_time_ms: Annotated[Int64, V(2)] = -1
    log_start_offset: Annotated[Int64, V(5)] = -1
    record_errors: Annotated[Sequence[RecordError], V(8)] = ()
    error_message: Annotated[str | None, V(8)] = None
    current_leader: Annotated[CurrentLeader, V(10, tag=0)] = field(default_factory=CurrentLeader)


class ProduceTopicResult(Message):
    name: str = ""
    partition_responses: Sequence[ProducePartitionResult] = ()


class ProduceResponse(Message):
    responses: Sequence[ProduceTopicResult] = ()
    throttle_time_ms: Annotated[Int32, V(1)] = 0
    node_endpoints: Annotated[Sequence[NodeEndpoint], V(10, tag=0)] = ()


class InitProducerIdRequest(Message):
    transactional_id: str | None = None
    transaction_timeout_ms: Int32 = 0
    producer_id: Annotated[Int64, V(3)] = -1
    producer_epoch: Annotated[Int16, V(3)] = -1


class InitProducerIdResponse(Message):
    throttle_time_ms: Int32 = 0
    error_code: Int16 = 0
    producer_id: Int64 = -1
    producer_epoch: Int16 = -1
