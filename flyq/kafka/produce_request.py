"""Decodes a Produce request without copying its batches."""

from __future__ import annotations

import struct
from typing import TypeAlias

from flyq.host import accelerator
from flyq.kafka.wire import INT32, Reader, partition_count
from flyq.records.header import HEADER_SIZE, PREFIX_SIZE, TRANSACTIONAL

if accelerator.ENABLED:
    from flyq.kafka import _wire

_OPTIONS = struct.Struct(">hi")
_BATCH = struct.Struct(">qi9xh20xqhi")
"""Base offset, length, attributes, producer id, producer epoch and base sequence."""

ProducedBatch: TypeAlias = tuple[int, memoryview, bool, int, int, int, bool]
"""The partition, the data, whether that is exactly one batch with base offset 0, the producer id, the producer epoch,
the base sequence, and whether the batch is transactional. The producer fields are -1 if the data is too short."""
ProducedTopic: TypeAlias = tuple[str, bytes, list[ProducedBatch]]
"""The name, the encoded name and partition count (which the response repeats), and the batches."""
DecodedProduce: TypeAlias = tuple[str | None, int, int, list[ProducedTopic]]
"""The transactional id, acks, the timeout in milliseconds, and the topics."""


def python_read_produce(reader: Reader) -> DecodedProduce:
    """Decode a request of version 3 or later. Raises `MalformedFrame` or `FrameTooLarge`."""
    transaction = reader.string()
    acks, timeout_ms = reader.unpack(_OPTIONS)
    topics: list[ProducedTopic] = []
    for _ in range(reader.count()):
        start = reader.position
        name, count = reader.name(), partition_count(reader)
        header = bytes(reader.data[start : reader.position])
        topics.append((name, header, [_read_partition(reader) for _ in range(count)]))
        reader.tags()
    return transaction, acks, timeout_ms, topics


def _read_partition(reader: Reader) -> ProducedBatch:
    (partition,), size = reader.unpack(INT32), reader.length()
    data = reader.take(max(size, 0))
    reader.tags()
    if size < HEADER_SIZE:
        return partition, data, False, -1, -1, -1, False
    base_offset, length, attributes, producer_id, epoch, sequence = _BATCH.unpack_from(data)
    is_one_batch = length + PREFIX_SIZE == size and not base_offset
    return partition, data, is_one_batch, producer_id, epoch, sequence, attributes & TRANSACTIONAL != 0


read_produce = _wire.read_produce if accelerator.ENABLED else python_read_produce
