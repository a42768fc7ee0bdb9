"""Decodes a Produce request without copying its batches."""

from __future__ import annotations

from typing import TypeAlias

from flyq.host import raw
from flyq.kafka import wire
from flyq.records.header import HEADER_SIZE, PREFIX_SIZE, TRANSACTIONAL

_HEADER_SIZE, _PREFIX_SIZE, _TRANSACTIONAL = HEADER_SIZE, PREFIX_SIZE, TRANSACTIONAL  # machine integers

ProducedBatch: TypeAlias = tuple[int, memoryview, bool, int, int, int, bool]
"""The partition, the data, whether that is exactly one batch with base offset 0, the producer id, the producer epoch,
the base sequence, and whether the batch is transactional. The producer fields are -1 if the data is too short."""
ProducedTopic: TypeAlias = tuple[str, bytes, list[ProducedBatch]]
"""The name, the encoded name and partition count (which the response repeats), and the batches."""
DecodedProduce: TypeAlias = tuple[str | None, int, int, list[ProducedTopic]]
"""The transactional id, acks, the timeout in milliseconds, and the topics."""


def read_produce(reader: wire.Reader) -> DecodedProduce:
    """Decode a request of version 3 or later. Raises `MalformedFrame` or `FrameTooLarge`."""
    transaction = reader.string()
    options: raw.i64 = reader.advance(6)
    topics: list[ProducedTopic] = []
    for _ in range(reader.count()):
        start: raw.i64 = reader.position
        name = reader.name()
        count: raw.i64 = wire.partition_count(reader)
        header = raw.bytes_at(reader.start, start, reader.position - start)
        topics.append((name, header, [_read_partition(reader) for _ in range(count)]))
        reader.tags()
    return transaction, raw.i16_at(reader.start, options), raw.i32_at(reader.start, options + 2), topics


def _read_partition(reader: wire.Reader) -> ProducedBatch:
    partition: raw.i64 = reader.int32()
    size: raw.i64 = reader.length()
    at: raw.i64 = reader.position
    batch = reader.take(max(size, 0))
    reader.tags()
    if size < _HEADER_SIZE:
        return partition, batch, False, -1, -1, -1, False
    # `take` has checked that the whole header is there. See `records/header.py` for its layout.
    data: raw.Bytes = reader.start
    is_one_batch = raw.i32_at(data, at + 8) + _PREFIX_SIZE == size and raw.i64_at(data, at) == 0
    producer_id, epoch, sequence = raw.i64_at(data, at + 43), raw.i16_at(data, at + 51), raw.i32_at(data, at + 53)
    return partition, batch, is_one_batch, producer_id, epoch, sequence, data[at + 22] & _TRANSACTIONAL != 0
