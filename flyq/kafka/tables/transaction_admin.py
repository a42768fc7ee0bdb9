"""Messages that describe, list and abort transactions. `V(n)` marks a field that exists from API version n on."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated

from flyq.kafka.codec import Int16, Int32, Int64, Message, V
from flyq.kafka.tables.cluster import TopicPartitions
from flyq.kafka.tables.group_offsets import TopicQuery, TopicResult


class DescribeTransactionsRequest(Message):
    transactional_ids: Sequence[str] = ()


class DescribedTransaction(Message):
    error_code: Int16 = 0
    transactional_id: str = ""
    transaction_state: str = ""
    transaction_timeout_ms: Int32 = 0
    transaction_start_time_ms: Int64 = 0
    producer_id: Int64 = 0
    producer_epoch: Int16 = 0
    topics: Sequence[TopicPartitions] = ()


class DescribeTransactionsResponse(Message):
    throttle_time_ms: Int32 = 0
    transaction_states: Sequence[DescribedTransaction] = ()


class ListTransactionsRequest(Message):
    state_filters: Sequence[str] = ()
    producer_id_filters: Sequence[Int64] = ()
    duration_filter: Annotated[Int64, V(1)] = -1
    transactional_id_pattern: Annotated[str | None, V(2)] = None


class ListedTransaction(Message):
    transactional_id: str = ""
    producer_id: Int64 = 0
    transaction_state: str = ""


class ListTransactionsResponse(Message):
    throttle_time_ms: Int32 = 0
    error_code: Int16 = 0
    unknown_state_filters: Sequence[str] = ()
    transaction_states: Sequence[ListedTransaction] = ()


class Marker(Message):
    producer_id: Int64 = -1
    producer_epoch: Int16 = -1
    transaction_result: bool = False
    topics: Sequence[TopicQuery] = ()
    coordinator_epoch: Int32 = 0


class WriteTxnMarkersRequest(Message):
    markers: Sequence[Marker] = ()


class MarkerResult(Message):
    producer_id: Int64 = -1
    topics: Sequence[TopicResult] = ()


class WriteTxnMarkersResponse(Message):
    markers: Sequence[MarkerResult] = ()
