"""AlterReplicaLogDirs and DescribeProducers."""

from __future__ import annotations

from collections.abc import Sequence

from flyq.kafka.codec import Int16, Int32, Int64, Message


class MovedTopic(Message):
    name: str = ""
    partitions: Sequence[Int32] = ()


class TargetDir(Message):
    path: str = ""
    topics: Sequence[MovedTopic] = ()


class AlterReplicaLogDirsRequest(Message):
    dirs: Sequence[TargetDir] = ()


class MoveResult(Message):
    partition_index: Int32 = 0
    error_code: Int16 = 0


class TopicMoveResults(Message):
    topic_name: str = ""
    partitions: Sequence[MoveResult] = ()


class AlterReplicaLogDirsResponse(Message):
    throttle_time_ms: Int32 = 0
    results: Sequence[TopicMoveResults] = ()


class ProducersQuery(Message):
    name: str = ""
    partition_indexes: Sequence[Int32] = ()


class DescribeProducersRequest(Message):
    topics: Sequence[ProducersQuery] = ()


class ActiveProducer(Message):
    producer_id: Int64 = 0
    producer_epoch: Int32 = 0
    last_sequence: Int32 = -1
    last_timestamp: Int64 = -1
    coordinator_epoch: Int32 = -1
    current_txn_start_offset: Int64 = -1


class PartitionProducers(Message):
    partition_index: Int32 = 0
    error_code: Int16 = 0
    error_message: str | None = None
    active_producers: Sequence[ActiveProducer] = ()


class TopicProducers(Message):
    name: str = ""
    partitions: Sequence[PartitionProducers] = ()


class DescribeProducersResponse(Message):
    throttle_time_ms: Int32 = 0
    topics: Sequence[TopicProducers] = ()
