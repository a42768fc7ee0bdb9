"""The Fetch request and response. `V(first, last)` gives the API versions that have a field.

For speed, the Fetch handler parses and encodes by hand. Tests compare its results with these definitions.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated

from msgspec import field

from flyq.kafka.codec import NO_UUID, Int8, Int16, Int32, Int64, Message, Uuid, V
from flyq.kafka.tables.leader_hints import CurrentLeader, NodeEndpoint


class FetchPartition(Message):
    partition: Int32 = 0
    current_leader_epoch: Annotated[Int32, V(9)] = -1
    fetch_offset: Int64 = 0
    last_fetched_epoch: Annotated[Int32, V(12)] = -1
    log_start_offset: Annotated[Int64, V(5)] = -1
    partition_max_bytes: Int32 = 1 << 20


class FetchTopic(Message):
    topic: Annotated[str, V(0, 12)] = ""
    topic_id: Annotated[Uuid, V(13)] = NO_UUID
    partitions: Sequence[FetchPartition] = ()


class ForgottenTopic(Message):
    topic: Annotated[str, V(0, 12)] = ""
    topic_id: Annotated[Uuid, V(13)] = NO_UUID
    partitions: Sequence[Int32] = ()


class FetchRequest(Message):
    replica_id: Annotated[Int32, V(0, 14)] = -1
    max_wait_ms: Int32 = 0
    min_bytes: Int32 = 1
    max_bytes: Int32 = 2**31 - 1
    isolation_level: Int8 = 0
    session_id: Annotated[Int32, V(7)] = 0
    session_epoch: Annotated[Int32, V(7)] = -1
    topics: Sequence[FetchTopic] = ()
    forgotten_topics_data: Annotated[Sequence[ForgottenTopic], V(7)] = ()
    rack_id: Annotated[str, V(11)] = ""


class AbortedTransaction(Message):
    producer_id: Int64 = -1
    first_offset: Int64 = -1


class FetchPartitionResult(Message):
    partition_index: Int32 = 0
    error_code: Int16 = 0
    high_watermark: Int64 = -1
    last_stable_offset: Int64 = -1
    log_start_offset: Annotated[Int64, V(5)] = -1
    aborted_transactions: Sequence[AbortedTransaction] | None = None
    preferred_read_replica: Annotated[Int32, V(11)] = -1
    records: bytes | None = None
    current_leader: Annotated[CurrentLeader, V(12, tag=1)] = field(default_factory=CurrentLeader)


class FetchTopicResult(Message):
    topic: Annotated[str, V(0, 12)] = ""
    topic_id: Annotated[Uuid, V(13)] = NO_UUID
    partitions: Sequence[FetchPartitionResult] = ()


class FetchResponse(Message):
    throttle_time_ms: Int32 = 0
    error_code: Annotated[Int16, V(7)] = 0
    session_id: Annotated[Int32, V(7)] = 0
    responses: Sequence[FetchTopicResult] = ()
    node_endpoints: Annotated[Sequence[NodeEndpoint], V(16, tag=0)] = ()
