"""The messages of the Kafka APIs DescribeCluster, DescribeTopicPartitions, DescribeLogDirs and ElectLeaders.

`V(n)` marks a field that exists in API version n and later.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated

from flyq.kafka.codec import NO_UUID, Int8, Int16, Int32, Int64, Message, Uuid, V
from flyq.kafka.tables.metadata import NOT_REQUESTED


class DescribeClusterRequest(Message):
    include_cluster_authorized_operations: bool = False
    endpoint_type: Annotated[Int8, V(1)] = 1
    include_fenced_brokers: Annotated[bool, V(2)] = False


class ClusterBroker(Message):
    broker_id: Int32 = 0
    host: str = ""
    port: Int32 = 0
    rack: str | None = None
    is_fenced: Annotated[bool, V(2)] = False


class DescribeClusterResponse(Message):
    throttle_time_ms: Int32 = 0
    error_code: Int16 = 0
    error_message: str | None = None
    endpoint_type: Annotated[Int8, V(1)] = 1
    cluster_id: str = ""
    controller_id: Int32 = -1
    brokers: Sequence[ClusterBroker] = ()
    cluster_authorized_operations: Int32 = NOT_REQUESTED


class TopicName(Message):
    name: str = ""


class Cursor(Message):
    topic_name: str = ""
    partition_index: Int32 = 0


class DescribeTopicPartitionsRequest(Message):
    topics: Sequence[TopicName] = ()
    response_partition_limit: Int32 = 2000
    cursor: Cursor | None = None


class DescribedPartition(Message):
    error_code: Int16 = 0
    partition_index: Int32 = 0
    leader_id: Int32 = 0
    leader_epoch: Int32 = 0
    replica_nodes: Sequence[Int32] = ()
    isr_nodes: Sequence[Int32] = ()
    eligible_leader_replicas: Sequence[Int32] | None = None
    last_known_elr: Sequence[Int32] | None = None
    offline_replicas: Sequence[Int32] = ()


class DescribedTopic(Message):
    error_code: Int16 = 0
    name: str | None = None
    topic_id: Uuid = NO_UUID
    is_internal: bool = False
    partitions: Sequence[DescribedPartition] = ()
    topic_authorized_operations: Int32 = NOT_REQUESTED


class DescribeTopicPartitionsResponse(Message):
    throttle_time_ms: Int32 = 0
    topics: Sequence[DescribedTopic] = ()
    next_cursor: Cursor | None = None


class TopicPartitions(Message):
    topic: str = ""
    partitions: Sequence[Int32] = ()


class DescribeLogDirsRequest(Message):
    topics: Sequence[TopicPartitions] | None = None


class LogDirPartition(Message):
    partition_index: Int32 = 0
    partition_size: Int64 = 0
    offset_lag: Int64 = 0
    is_future_key: bool = False


class LogDirTopic(Message):
    name: str = ""
    partitions: Sequence[LogDirPartition] = ()


class LogDir(Message):
    error_code: Int16 = 0
    log_dir: str = ""
    topics: Sequence[LogDirTopic] = ()
    total_bytes: Annotated[Int64, V(4)] = -1
    usable_bytes: Annotated[Int64, V(4)] = -1


class DescribeLogDirsResponse(Message):
    throttle_time_ms: Int32 = 0
    error_code: Annotated[Int16, V(3)] = 0
    results: Sequence[LogDir] = ()


class ElectLeadersRequest(Message):
    election_type: Annotated[Int8, V(1)] = 0
    topic_partitions: Sequence[TopicPartitions] | None = None
    timeout_ms: Int32 = 30_000


class PartitionElection(Message):
    partition_id: Int32 = 0
    error_code: Int16 = 0
    error_message: str | None = None


class TopicElections(Message):
    topic: str = ""
    partition_result: Sequence[PartitionElection] = ()


class ElectLeadersResponse(Message):
    throttle_time_ms: Int32 = 0
    error_code: Annotated[Int16, V(1)] = 0
    replica_election_results: Sequence[TopicElections] = ()
