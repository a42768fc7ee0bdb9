"""Validates record batches and decodes them into `ConsumerRecord` objects."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Sequence
from itertools import repeat
from typing import cast

from msgspec.structs import replace

from flyq.client.records import ConsumerRecord
from flyq.client.settings import ConsumerSettings
from flyq.host.filesystem import Buffer
from flyq.model.errors import CorruptBatch, UnsupportedCodec
from flyq.model.ids import TopicPartition
from flyq.records.decoding.sequence import RecordSequence, is_probably_larger
from flyq.records.formats.compression import NONE, plain_size
from flyq.records.formats.kafka_compression import decompress_up_to
from flyq.records.header import HEADER_SIZE, MAGIC, BatchHeader, check_batch, computed_crc, parse_header
from flyq.records.reader import decode_columns, record_offsets, record_timestamps, undecodable_error

Decoded = tuple[Sequence[ConsumerRecord], int, int]
"""The records of consecutive batches, the size of those batches in bytes, and the offset after them."""

_MAX_INLINE_BYTES = 256 * 1024
"""The maximum number of bytes that the event loop decompresses at a time. Larger batches go to a thread."""


def check(batch: Buffer, header: BatchHeader, *, check_crc: bool, max_decompressed: int) -> None:
    """Reject a corrupt batch, or one that would decompress to more than `max_decompressed` bytes.

    Only Kafka's format must be decompressed to check this. Raises `CorruptBatch` with the batch's offsets.
    """
    if check_crc and (header.magic != MAGIC or computed_crc(batch, 0, header.size) != header.crc):
        # The full check accepts a valid batch in Kafka's format, and raises the specific error for a corrupt batch.
        check_batch(batch, 0, len(batch))
    if header.codec == NONE or header.record_count == 0:
        return
    details = {"offset": header.base_offset, "last_offset": header.last_offset}
    stored = memoryview(batch)[HEADER_SIZE : header.size]
    try:
        if header.magic == MAGIC:
            size = plain_size(header.codec, stored)
            fits, known_size = size <= max_decompressed, f"{size} bytes, "
        else:
            fits, known_size = decompress_up_to(header.codec, stored, max_decompressed) is not None, ""
    except CorruptBatch as error:
        message = f"offsets {header.base_offset} to {header.last_offset} cannot be decoded: {error.message}"
        raise CorruptBatch(message, details) from None
    if not fits:
        raise CorruptBatch(
            f"offsets {header.base_offset} to {header.last_offset} would decompress to {known_size}more than "
            f"max_decompressed_bytes={max_decompressed}; skip them or raise the limit",
            details,
        )


def needs_thread(batch: Buffer, header: BatchHeader) -> bool:
    """Whether the batch should be decompressed in a thread."""
    return _decompressed_size(batch, header) > _MAX_INLINE_BYTES


def _decompressed_size(batch: Buffer, header: BatchHeader) -> int:
    """Return the declared uncompressed size, or 0 if the batch is not compressed or the size cannot be read."""
    if header.codec == NONE or header.record_count == 0:
        return 0
    if header.magic != MAGIC:  # Kafka's format declares no size, so assume a large one
        return _MAX_INLINE_BYTES + 1
    try:
        return plain_size(header.codec, memoryview(batch)[HEADER_SIZE : header.size])
    except CorruptBatch:
        return 0


def read_run(
    tp: TopicPartition, data: memoryview, from_offset: int, max_records: int, settings: ConsumerSettings
) -> Decoded:
    """Decode the first batch of `data`, and further batches until `max_records` records are decoded.

    `data` holds whole batches with valid lengths. Raises `CorruptBatch` or `UnsupportedCodec` for the first batch only;
    a later invalid batch ends the result, so that the records before it are delivered.
    """
    limit = int(min(settings.max_decompressed_bytes, sys.maxsize))  # the setting may be infinite
    records = RecordSequence(ConsumerRecord, tp.topic, tp.partition)
    try:
        records.load(data, from_offset, max_records, limit, _inline_bytes(settings), settings.check_crcs)
    except (CorruptBatch, UnsupportedCodec) as error:
        if not records.size:
            raise undecodable_error(parse_header(data), error) from None
    if not records.size:  # find out why
        header = parse_header(data)
        check(data[: header.size], header, check_crc=settings.check_crcs, max_decompressed=limit)
        raise undecodable_error(header, CorruptBatch("the batch has an invalid header or format"))
    return cast("Sequence[ConsumerRecord]", records), records.size, records.next_offset


def _inline_bytes(settings: ConsumerSettings) -> int:
    return min(_MAX_INLINE_BYTES, settings.max_decompressed_bytes)


def read_inline(
    tp: TopicPartition, data: memoryview, from_offset: int, max_records: int, settings: ConsumerSettings
) -> Decoded | None:
    """Like `read_run`, for the event loop. Return None if a thread must call `read_run` instead."""
    header = parse_header(data)
    if not needs_thread(data, header):
        return read_run(tp, data, from_offset, max_records, settings)
    if header.magic == MAGIC or is_probably_larger(header.size, limit := _inline_bytes(settings)):
        return None
    try:  # only decompressing a Kafka batch shows its size
        return read_run(tp, data, from_offset, max_records, replace(settings, max_decompressed_bytes=limit))
    except CorruptBatch:
        return None


def skip_empty(data: memoryview, position: int, next_offset: int) -> tuple[int, int]:
    """Skip any valid batches without records at byte `position`. Return the new byte position and next offset."""
    while position < len(data):
        header = parse_header(data, position)
        if header.record_count or computed_crc(data, position, header.size) != header.crc:
            break
        position, next_offset = position + header.size, header.next_offset
    return position, next_offset


def skip_older(data: memoryview, timestamp: int) -> Decoded | None:
    """Skip the leading valid batches whose records are all before `timestamp`. Return None if there are none."""
    position = next_offset = 0
    while position < min(len(data), _MAX_INLINE_BYTES):
        header = parse_header(data, position)
        if header.max_timestamp >= timestamp or computed_crc(data, position, header.size) != header.crc:
            break
        position, next_offset = position + header.size, header.next_offset
    return ((), position, next_offset) if position else None


def to_records(
    topic: str, partition: int, batch: Buffer, header: BatchHeader, from_offset: int
) -> list[ConsumerRecord]:
    """Decode a batch that has passed `check`, and return its records from `from_offset` on.

    Raises `CorruptBatch` or `UnsupportedCodec` with the batch's offsets.
    """
    if header.record_count == 0:
        return []
    columns = decode_columns(batch, header)
    keys: Iterable[bytes | None] = repeat(None) if columns.keys is None else columns.keys
    headers: Iterable[object] = columns.headers or repeat(())
    if columns.headers and not all(columns.headers):
        headers = [pairs or () for pairs in columns.headers]
    records = list(
        map(
            ConsumerRecord,
            repeat(topic),
            repeat(partition),
            record_offsets(header, columns),
            record_timestamps(header, columns),
            keys,
            columns.values,
            headers,
            repeat(header.leader_epoch),
        )
    )
    if from_offset > header.base_offset:
        return [record for record in records if record.offset >= from_offset]
    return records
