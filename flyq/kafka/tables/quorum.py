"""Messages of DescribeQuorum.

`V(n)` marks a field that exists in message version n and later.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated

from flyq.kafka.codec import NO_UUID, Int16, Int32, Int64, Message, UInt16, Uuid, V


class PartitionQuery(Message):
    partition_index: Int32 = 0


class TopicQuery(Message):
    topic_name: str = ""
    partitions: Sequence[PartitionQuery] = ()


class DescribeQuorumRequest(Message):
    topics: Sequence[TopicQuery] = ()


class ReplicaState(Message):
    replica_id: Int32 = 0
    replica_directory_id: Annotated[Uuid, V(2)] = NO_UUID
    log_end_offset: Int64 = -1
    last_fetch_timestamp: Annotated[Int64, V(1)] = -1
    last_caught_up_timestamp: Annotated[Int64, V(1)] = -1


class PartitionQuorum(Message):
    partition_index: Int32 = 0
    error_code: Int16 = 0
    error_message: Annotated[str | None, V(2)] = None
    leader_id: Int32 = 0
    leader_epoch: Int32 = 0
    high_watermark: Int64 = 0
    current_voters: Sequence[ReplicaState] = ()
    observers: Sequence[ReplicaState] = ()


class TopicQuorum(Message):
    topic_name: str = ""
    partitions: Sequence[PartitionQuorum] = ()


class Listener(Message):
    name: str = ""
    host: str = ""
    port: UInt16 = 0


class QuorumNode(Message):
    node_id: Int32 = 0
    listeners: Sequence[Listener] = ()


class DescribeQuorumResponse(Message):
    error_code: Int16 = 0
    error_message: Annotated[str | None, V(2)] = None
    topics: Sequence[TopicQuorum] = ()
    nodes: Annotated[Sequence[QuorumNode], V(2)] = ()
