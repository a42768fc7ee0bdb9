"""The wire layouts of Kafka's Metadata request and response.

`V(first, last)` gives the API versions that have a field. `nullable` is the first version in which it may be null.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated

from flyq.kafka.codec import NO_UUID, Int16, Int32, Message, Uuid, V

NOT_REQUESTED = -(2**31)
"""The value of an `*_authorized_operations` field if the client did not ask for that field."""


class MetadataRequestTopic(Message):
    topic_id: Annotated[Uuid, V(10)] = NO_UUID
    name: Annotated[str | None, V(nullable=10)] = None


class MetadataRequest(Message):
    topics: Annotated[Sequence[MetadataRequestTopic] | None, V(nullable=1)] = None
    allow_auto_topic_creation: Annotated[bool, V(4)] = True
    include_cluster_authorized_operations: Annotated[bool, V(8, 10)] = False
    include_topic_authorized_operations: Annotated[bool, V(8)] = False


class MetadataBroker(Message):
    node_id: Int32 = 0
    host: str = ""
    port: Int32 = 0
    rack: Annotated[str | None, V(1)] = None


class MetadataPartition(Message):
    error_code: Int16 = 0
    partition_index: Int32 = 0
    leader_id: Int32 = -1
    leader_epoch: Annotated[Int32, V(7)] = -1
    replica_nodes: Sequence[Int32] = ()
    isr_nodes: Sequence[Int32] = ()
    offline_replicas: Annotated[Sequence[Int32], V(5)] = ()


class MetadataTopic(Message):
    error_code: Int16 = 0
    name: Annotated[str | None, V(nullable=12)] = None
    topic_id: Annotated[Uuid, V(10)] = NO_UUID
    is_internal: Annotated[bool, V(1)] = False
    partitions: Sequence[MetadataPartition] = ()
    topic_authorized_operations: Annotated[Int32, V(8)] = NOT_REQUESTED


class MetadataResponse(Message):
    throttle_time_ms: Annotated[Int32, V(3)] = 0
    brokers: Sequence[MetadataBroker] = ()
    cluster_id: Annotated[str | None, V(2)] = None
    controller_id: Annotated[Int32, V(1)] = -1
    topics: Sequence[MetadataTopic] = ()
    cluster_authorized_operations: Annotated[Int32, V(8, 10)] = NOT_REQUESTED
