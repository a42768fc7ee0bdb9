"""Validates the headers of produced batches: fields, lengths, CRC and record counts. See also `record_check`.

Release builds compile this module with mypyc; see CONTRIBUTING.md for the rules.
"""

from __future__ import annotations

from flyq.host.filesystem import Buffer
from flyq.model.errors import CorruptBatch, InvalidBatch, RecordTooLarge, UnsupportedCodec
from flyq.model.limits import MAX_BATCH_BYTES, MAX_RECORDS_PER_BATCH
from flyq.records.builder import LARGEST_TIMESTAMP
from flyq.records.formats.compression import is_known, plain_size
from flyq.records.header import (
    CODEC_MASK,
    CONTROL,
    HEADER_SIZE,
    MAGIC,
    NO_PRODUCER,
    PREFIX_SIZE,
    TRANSACTIONAL,
    BatchHeader,
    check_batch,
    claimed_size,
)

_MAGIC_POSITION = 16


def check_produced(
    data: Buffer, max_batch_bytes: int = MAX_BATCH_BYTES, magic: int = MAGIC, transactional: bool = False
) -> list[tuple[int, BatchHeader]]:
    """Validate `data`, which must consist only of batches of format `magic`, and return each (position, header).

    `magic` is `MAGIC` for FlyQ's own format, or 2 for Kafka's. `transactional` allows transactional batches. If one
    batch is transactional, all must be, with the same producer id and epoch (T3). Transaction markers are refused.

    Raises `RecordTooLarge`, `CorruptBatch`, `InvalidBatch` or `UnsupportedCodec`; then nothing may be appended.
    """
    limit = max_batch_bytes if max_batch_bytes < MAX_BATCH_BYTES else MAX_BATCH_BYTES
    batches: list[tuple[int, BatchHeader]] = []
    position, end = 0, len(data)
    if not end:
        raise InvalidBatch("the produce request contains no batch for the partition")
    while position < end:
        try:
            header = check_batch(data, position, end - position, limit=limit)
        except CorruptBatch:
            if end - position >= HEADER_SIZE and (size := claimed_size(data, position)) > max_batch_bytes:
                raise RecordTooLarge(
                    f"a batch of {size} bytes exceeds the topic's max.message.bytes={max_batch_bytes}",
                    {"size": size, "limit": max_batch_bytes},
                ) from None
            # Kafka's formats 0 and 1 have a different header, so they look corrupt.
            if magic != MAGIC and end - position > _MAGIC_POSITION and data[position + _MAGIC_POSITION] < magic:
                raise InvalidBatch(
                    f"produced batches must have format {magic}, not {data[position + _MAGIC_POSITION]}"
                ) from None
            raise
        _check_fields(header, data, position, magic, transactional)
        batches.append((position, header))
        position += header.batch_length + PREFIX_SIZE
    if transactional:
        _check_one_transaction(batches)
    return batches


def _check_one_transaction(batches: list[tuple[int, BatchHeader]]) -> None:
    producers = {(h.producer_id, h.producer_epoch) if h.attributes & TRANSACTIONAL else None for _, h in batches}
    if len(producers) > 1:
        raise InvalidBatch(
            "if one batch for a partition is transactional, all must be, with the same producer id and epoch"
        )


def _check_flags(header: BatchHeader, transactional: bool) -> None:
    """Validate a batch whose attributes have flags set in addition to the codec bits."""
    flags = header.attributes & ~CODEC_MASK
    if flags != TRANSACTIONAL:
        problem = "; only brokers write control batches" if flags & CONTROL else ""
        raise InvalidBatch(
            f"a client may set only the codec and the transactional flag in the attributes, not {header.attributes:#x}"
            f"{problem}"
        )
    if not transactional:
        raise InvalidBatch(
            "without a transactional id in the request, a client may set only the codec in the attributes"
        )
    if header.producer_id == NO_PRODUCER:
        raise InvalidBatch("a transactional batch needs a producer id")


def _check_fields(header: BatchHeader, data: Buffer, position: int, magic: int, transactional: bool) -> None:
    (
        _,
        length,
        _,
        batch_magic,
        _,
        attributes,
        delta,
        base_timestamp,
        max_timestamp,
        producer_id,
        epoch,
        sequence,
        count,
    ) = header
    if batch_magic != magic:
        raise InvalidBatch(f"produced batches must have format {magic}, not {batch_magic}")
    if attributes & ~CODEC_MASK:
        _check_flags(header, transactional)
        attributes &= CODEC_MASK
    if attributes and not is_known(header.codec):
        raise UnsupportedCodec(f"compression codec {header.codec} is not supported by this broker")
    if not 0 < count <= MAX_RECORDS_PER_BATCH:
        raise InvalidBatch(f"a batch must contain 1 to {MAX_RECORDS_PER_BATCH} records, not {count}")
    if delta != count - 1:
        raise InvalidBatch(f"last_offset_delta {delta} does not match the record count {count}")
    # Kafka batches may also have the timestamp -1, or a base timestamp above the maximum.
    if not 0 <= base_timestamp <= max_timestamp <= LARGEST_TIMESTAMP and (
        magic == MAGIC or not all(-1 <= t <= LARGEST_TIMESTAMP for t in (base_timestamp, max_timestamp))
    ):
        raise InvalidBatch(f"invalid timestamps: base {base_timestamp}, maximum {max_timestamp}")
    if producer_id < NO_PRODUCER:
        raise InvalidBatch(f"invalid producer id {producer_id}")
    if producer_id != NO_PRODUCER and (epoch < 0 or sequence < 0):
        raise InvalidBatch(
            f"producer id {producer_id} has epoch {epoch} and sequence {sequence}; neither may be negative"
        )
    size = length + PREFIX_SIZE - HEADER_SIZE
    if attributes:  # compressed
        # Only FlyQ's format prefixes a compressed body with its uncompressed size.
        if magic != MAGIC and size:
            return
        try:
            size = plain_size(header.codec, memoryview(data)[position + HEADER_SIZE : position + header.size])
        except CorruptBatch as error:
            raise InvalidBatch(error.message) from None
    if size < count:
        raise InvalidBatch(f"{size} bytes cannot hold {count} records")
