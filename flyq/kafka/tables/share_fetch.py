"""The ShareFetch and ShareAcknowledge requests and responses (KIP-932)."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated

from msgspec import field

from flyq.kafka.codec import NO_UUID, Int8, Int16, Int32, Int64, Message, Uuid, V
from flyq.kafka.tables.leader_hints import CurrentLeader, NodeEndpoint

GAP, ACCEPT, RELEASE, REJECT, RENEW = range(5)
"""The types of acknowledgements. `GAP` is for an acquired offset that has no record."""
OPEN_SESSION, CLOSE_SESSION = 0, -1
"""Special values of `share_session_epoch`."""


class AcknowledgementBatch(Message):
    """`acknowledge_types` has either one type for all offsets, or one for each."""

    first_offset: Int64 = 0
    last_offset: Int64 = 0
    acknowledge_types: Sequence[Int8] = ()


class SharePartition(Message):
    partition_index: Int32 = 0
    acknowledgement_batches: Sequence[AcknowledgementBatch] = ()


class ShareTopic(Message):
    topic_id: Uuid = NO_UUID
    partitions: Sequence[SharePartition] = ()


class ForgottenTopic(Message):
    topic_id: Uuid = NO_UUID
    partitions: Sequence[Int32] = ()


class ShareFetchRequest(Message):
    group_id: str | None = None
    member_id: str | None = None
    share_session_epoch: Int32 = 0
    max_wait_ms: Int32 = 0
    min_bytes: Int32 = 0
    max_bytes: Int32 = 2**31 - 1
    max_records: Int32 = 0
    batch_size: Int32 = 0
    share_acquire_mode: Annotated[Int8, V(2)] = 0
    is_renew_ack: Annotated[bool, V(2)] = False
    topics: Sequence[ShareTopic] = ()
    forgotten_topics_data: Sequence[ForgottenTopic] = ()


class AcquiredRecords(Message):
    first_offset: Int64 = 0
    last_offset: Int64 = 0
    delivery_count: Int16 = 0


class FetchedPartition(Message):
    partition_index: Int32 = 0
    error_code: Int16 = 0
    error_message: str | None = None
    acknowledge_error_code: Int16 = 0
    acknowledge_error_message: str | None = None
    current_leader: CurrentLeader = field(default_factory=CurrentLeader)
    records: bytes = b""
    acquired_records: Sequence[AcquiredRecords] = ()


class FetchedTopic(Message):
    topic_id: Uuid = NO_UUID
    partitions: Sequence[FetchedPartition] = ()


class ShareFetchResponse(Message):
    throttle_time_ms: Int32 = 0
    error_code: Int16 = 0
    error_message: str | None = None
    acquisition_lock_timeout_ms: Int32 = 0
    responses: Sequence[FetchedTopic] = ()
    node_endpoints: Sequence[NodeEndpoint] = ()


class ShareAcknowledgeRequest(Message):
    group_id: str | None = None
    member_id: str | None = None
    share_session_epoch: Int32 = 0
    is_renew_ack: Annotated[bool, V(2)] = False
    topics: Sequence[ShareTopic] = ()


class AcknowledgedPartition(Message):
    partition_index: Int32 = 0
    error_code: Int16 = 0
    error_message: str | None = None
    current_leader: CurrentLeader = field(default_factory=CurrentLeader)


class AcknowledgedTopic(Message):
    topic_id: Uuid = NO_UUID
    partitions: Sequence[AcknowledgedPartition] = ()


class ShareAcknowledgeResponse(Message):
    throttle_time_ms: Int32 = 0
    error_code: Int16 = 0
    error_message: str | None = None
    acquisition_lock_timeout_ms: Annotated[Int32, V(2)] = 0
    responses: Sequence[AcknowledgedTopic] = ()
    node_endpoints: Sequence[NodeEndpoint] = ()
