"""Record and offset types of the producer and consumer APIs."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, Generic, TypeAlias

import msgspec

from flyq.model.errors import UsageError
from flyq.model.ids import TopicPartition
from flyq.records.message import Headers
from flyq.records.type_variables import K, V


class ConsumerRecord(msgspec.Struct, Generic[K, V], gc=False, frozen=True):
    """A record returned by a consumer. `ConsumerRecord[K, V]` gives the key and value types, which default to bytes.

    Attributes:
        topic: The topic name.
        partition: The partition number.
        offset: The record's offset in the partition.
        timestamp: Milliseconds since the Unix epoch.
        key: The key, or None.
        value: The value, or None for a tombstone.
        headers: `(name, value)` pairs in their original order.
        leader_epoch: The leader epoch of the record's batch, or -1 if unknown.
    """

    topic: str
    partition: int
    offset: int
    timestamp: int
    key: K | None
    value: V | None
    headers: Headers = ()
    leader_epoch: int = -1


AnyRecord: TypeAlias = ConsumerRecord[Any, Any]
Handler: TypeAlias = Callable[[ConsumerRecord[K, V]], Any]
"""A record handler for `Consumer.run`. If it is not async, it blocks the event loop unless `run` has an executor."""
ProducingHandler: TypeAlias = Callable[[ConsumerRecord[K, V], Any], Any]
"""A record handler whose second parameter is named `producer`."""
BatchHandler: TypeAlias = Callable[[list[ConsumerRecord[K, V]]], Any]
"""A handler for `Consumer.run` with `batch_size`."""
ProducingBatchHandler: TypeAlias = Callable[[list[ConsumerRecord[K, V]], Any], Any]
"""A batch handler whose second parameter is named `producer`."""


class RecordMetadata(msgspec.Struct, gc=False, frozen=True):
    """The acknowledgement of a produced record.

    In a handler of `run(exactly_once=...)`, the record is not written yet, so partition, offset and timestamp are -1.

    Attributes:
        topic: The topic name.
        partition: The partition number.
        offset: The record's offset, or -1 with `acks=0`.
        timestamp: Milliseconds since the Unix epoch; the broker's time if the topic uses `LogAppendTime`.
    """

    topic: str
    partition: int
    offset: int
    timestamp: int


class OffsetAndTimestamp(msgspec.Struct, gc=False, frozen=True):
    """The result of an offset lookup by timestamp.

    Attributes:
        offset: The offset of the first record at or after the requested time.
        timestamp: That record's timestamp, in milliseconds since the Unix epoch.
    """

    offset: int
    timestamp: int


class OffsetAndMetadata(msgspec.Struct, gc=False, frozen=True):
    """A committed offset.

    Attributes:
        offset: The offset of the next record to read.
        metadata: Application-defined text of at most 4,096 bytes.
        leader_epoch: The leader epoch of the preceding record, or -1 if unknown.
    """

    offset: int
    metadata: str = ""
    leader_epoch: int = -1


Offsets: TypeAlias = dict[TopicPartition, OffsetAndMetadata]


class ConsumerBatch(msgspec.Struct, Generic[K, V], frozen=True):
    """Records yielded by `Consumer.batches`.

    Attributes:
        records: At least one record, in offset order within each partition.
        offsets: The offsets that `commit` stores. Empty without a group.
    """

    records: list[ConsumerRecord[K, V]]
    offsets: Offsets = {}
    committer: Callable[[Offsets], Awaitable[None]] | None = None

    async def commit(self) -> None:
        """Commit the offset after this batch's last record in each of its partitions.

        Raises:
            UsageError: The consumer has no `group_id`.
            FlyqError: See `Consumer.commit`.
        """
        if self.committer is None:
            raise UsageError("commit() requires a consumer group; pass group_id to client.consumer()")
        await self.committer(self.offsets)
