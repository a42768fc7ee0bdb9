"""Reads the bounds and records of Kafka's partitions.

Each function makes one attempt. It raises a retriable error, which names a partition, and returns any other error of a
partition as that partition's result. Requests carry leader epochs, so that only the expected leader responds.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple, TypeAlias, TypeVar

from flyq.kafka.codec import Message
from flyq.kafka.tables import fetch as f
from flyq.kafka.tables import list_offsets as o
from flyq.kafka_import.source import apis
from flyq.kafka_import.source.apis import Api, R
from flyq.kafka_import.source.cluster import Leader, Source
from flyq.kafka_import.source.connection import Reserve
from flyq.model.errors import FlyqError, NotAvailable
from flyq.model.ids import TopicPartition
from flyq.model.limits import MAX_PARTITIONS_PER_REQUEST, MIB

T = TypeVar("T")
_Leaders: TypeAlias = Mapping[TopicPartition, Leader]

FETCH_BYTES = 4 * MIB
_FETCH_WAIT_MS = 500
_EARLIEST, _LATEST = -2, -1
_READ_UNCOMMITTED, _READ_COMMITTED = 0, 1


class SourceLog(NamedTuple):
    """A partition according to one leader.

    Attributes:
        stable: The last stable offset, at which the first open transaction starts.
        end: The high watermark.
        epoch_end: The offset after the records of the leader epoch that was asked for, or -1 if the log lacks it.
    """

    leader: Leader
    start: int
    stable: int
    end: int
    epoch_end: int = -1


async def describe_logs(
    source: Source, epochs: Mapping[TopicPartition, int]
) -> dict[TopicPartition, SourceLog | FlyqError]:
    """Describe partitions. Each has a leader epoch whose end to look up, or -1."""
    by_broker: dict[int, list[tuple[TopicPartition, Leader]]] = {}
    for tp in epochs:
        leader = source.leader(tp)
        by_broker.setdefault(leader.broker, []).append((tp, leader))
    logs: dict[TopicPartition, SourceLog | FlyqError] = {}
    for led in by_broker.values():
        for first in range(0, len(led), MAX_PARTITIONS_PER_REQUEST):
            leaders = dict(led[first : first + MAX_PARTITIONS_PER_REQUEST])
            # In this order, start <= stable <= end holds while the log grows.
            columns = [
                await _offsets(source, leaders, _EARLIEST, _READ_UNCOMMITTED),
                await _offsets(source, leaders, _LATEST, _READ_COMMITTED),
                await _offsets(source, leaders, _LATEST, _READ_UNCOMMITTED),
                await _epoch_ends(source, leaders, epochs),
            ]
            for tp, leader in leaders.items():
                if not all(tp in column for column in columns):
                    raise NotAvailable(f"{tp}: Kafka omitted the partition from a response")
                codes, offsets = zip(*(column[tp] for column in columns), strict=True)
                error = _error(tp, next(filter(None, codes), 0), "look up offsets")
                logs[tp] = error or SourceLog(leader, *offsets)
    return logs


async def fetch(
    source: Source, leaders: _Leaders, offsets: Mapping[TopicPartition, int], reserve: Reserve, fraction: float = 1.0
) -> dict[TopicPartition, f.FetchPartitionResult | FlyqError]:
    """Fetch a `fraction` of `FETCH_BYTES` from partitions that one broker leads.

    The result omits the partitions without records, and all if throttled.
    """
    size = max(1, int(FETCH_BYTES * fraction))
    topics = _by_topic(
        leaders, lambda tp: f.FetchPartition(tp.partition, leaders[tp].epoch, offsets[tp], partition_max_bytes=size)
    )
    request = f.FetchRequest(max_wait_ms=_FETCH_WAIT_MS, max_bytes=size, isolation_level=_READ_COMMITTED)
    request.topics = [f.FetchTopic(name, partitions=partitions) for name, partitions in topics]
    response = await _call(source, leaders, apis.FETCH, request, reserve)
    results = {}
    for topic in response.responses:
        for result in topic.partitions:
            tp = TopicPartition(topic.topic, result.partition_index)
            if tp in leaders and (result.error_code or result.records):
                results[tp] = _error(tp, result.error_code, f"read offset {offsets[tp]}") or result
    if not results and not response.throttle_time_ms:
        tp = next(iter(leaders))
        advice = "if they are in tiered storage, raise remote.fetch.max.wait.ms in Kafka"
        raise NotAvailable(f"{tp}: Kafka returned no records at offset {offsets[tp]}; {advice}", {"empty": True})
    return results


async def _offsets(
    source: Source, leaders: _Leaders, timestamp: int, isolation: int
) -> dict[TopicPartition, tuple[int, int]]:
    """Return each partition's error code and offset."""
    topics = _by_topic(leaders, lambda tp: o.ListOffsetsPartition(tp.partition, leaders[tp].epoch, timestamp))
    request = o.ListOffsetsRequest(-1, isolation, [o.ListOffsetsTopic(*topic) for topic in topics])
    return {
        TopicPartition(topic.name, p.partition_index): (p.error_code, p.offset)
        for topic in (await _call(source, leaders, apis.LIST_OFFSETS, request)).topics
        for p in topic.partitions
        if p.error_code or p.offset >= 0
    }


async def _epoch_ends(
    source: Source, leaders: _Leaders, epochs: Mapping[TopicPartition, int]
) -> dict[TopicPartition, tuple[int, int]]:
    found = {tp: (0, -1) for tp in leaders if epochs[tp] < 0}
    if asked := [tp for tp in leaders if tp not in found]:
        topics = _by_topic(asked, lambda tp: o.EpochPartition(tp.partition, leaders[tp].epoch, epochs[tp]))
        request = o.OffsetForLeaderEpochRequest(-1, [o.EpochTopic(*topic) for topic in topics])
        for topic in (await _call(source, leaders, apis.EPOCH_ENDS, request)).topics:
            for p in topic.partitions:
                tp = TopicPartition(topic.topic, p.partition)
                found[tp] = p.error_code, p.end_offset if p.leader_epoch == epochs.get(tp) else -1
    return found


async def _call(source: Source, leaders: _Leaders, api: Api[R], request: Message, reserve: Reserve | None = None) -> R:
    tp, leader = next(iter(leaders.items()))
    try:
        return await source.call(leader.broker, api, request, reserve)
    except FlyqError as error:
        raise apis.named(tp, error) from None


def _error(tp: TopicPartition, code: int, action: str) -> FlyqError | None:
    error = apis.kafka_error(code, action) if code else None
    if error and error.retriable:
        raise apis.named(tp, error)
    return error


def _by_topic(tps: Iterable[TopicPartition], entry: Callable[[TopicPartition], T]) -> Iterable[tuple[str, list[T]]]:
    topics: dict[str, list[T]] = {}
    for tp in tps:
        topics.setdefault(tp.topic, []).append(entry(tp))
    return topics.items()
