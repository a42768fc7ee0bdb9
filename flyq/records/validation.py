"""Validates produced batches: header fields, lengths, CRC and record counts.

Bodies of known size are only checked to have at least one byte per record; `validate.records=full` also decodes them.
"""

from __future__ import annotations

from flyq.host.filesystem import Buffer
from flyq.model.errors import CorruptBatch, InvalidBatch, KeyRequired, RecordTooLarge, UnsupportedCodec
from flyq.model.limits import MAX_BATCH_BYTES, MAX_RECORDS_PER_BATCH
from flyq.records.compression import NONE, is_known, plain_size
from flyq.records.header import (
    CODEC_MASK,
    CONTROL,
    HEADER_SIZE,
    MAGIC,
    NO_PRODUCER,
    TRANSACTIONAL,
    BatchHeader,
    check_batch,
    claimed_size,
    parse_header,
    seal,
)
from flyq.records.reader import decode_columns, decode_records

_LARGEST_TIMESTAMP = 2**62
_MAGIC_AT = 16


def check_produced(
    data: Buffer, max_batch_bytes: int = MAX_BATCH_BYTES, magic: int = MAGIC
) -> list[tuple[int, BatchHeader]]:
    """(position, header) of every batch in `data`, which must be filled exactly with batches of format `magic`.

    Raises `RecordTooLarge`, `CorruptBatch`, `InvalidBatch` or `UnsupportedCodec`; then nothing may be appended.
    """
    found: list[tuple[int, BatchHeader]] = []
    at, end = 0, len(data)
    if not end:
        raise InvalidBatch("the produce request contains no batch for the partition")
    while at < end:
        if end - at >= HEADER_SIZE and (size := claimed_size(data, at)) > max_batch_bytes:
            raise RecordTooLarge(
                f"a batch of {size} bytes exceeds the topic's max.message.bytes={max_batch_bytes}",
                {"size": size, "limit": max_batch_bytes},
            )
        if magic != MAGIC and end - at > _MAGIC_AT and data[at + _MAGIC_AT] < magic:  # these have another header
            raise InvalidBatch(f"produced batches must have format {magic}, not {data[at + _MAGIC_AT]}")
        header = check_batch(data, at, end - at)
        following = at + header.size
        _check_fields(header, memoryview(data)[at + HEADER_SIZE : following], magic)
        found.append((at, header))
        at = following
    return found


def check_bodies(data: Buffer, batches: list[tuple[int, BatchHeader]]) -> None:
    """`validate.records=full`: decode every record. Raises as `decode_records`. Costs CPU: call it in a worker."""
    view = memoryview(data)
    for at, header in batches:
        decode_records(view[at : at + header.size], header)


def check_keys(data: Buffer, batches: list[tuple[int, BatchHeader]]) -> None:
    """`cleanup.policy=compact`: every record has a key (S8). Raises `KeyRequired`, and as `decode_records`. Costs CPU:
    call it in a worker."""
    view = memoryview(data)
    for at, header in batches:
        keys = decode_columns(view[at : at + header.size], header).keys
        if keys is None or None in keys:
            number = 0 if keys is None else keys.index(None)
            raise KeyRequired(f"record {number} of a batch has no key; compacted topics require keys")


def lacks_max_timestamp(header: BatchHeader) -> bool:
    """Return whether a produced magic 2 batch needs `repair_timestamps`."""
    return header.max_timestamp < max(header.base_timestamp, 0)


def repair_timestamps(data: memoryview, batches: list[tuple[int, BatchHeader]], now_ms: int) -> None:
    """Set each missing `max_timestamp` in `data` and `batches`. Call it in a worker.

    If no record has a timestamp, the batch gets `now_ms`; otherwise retention would delete it at once. Raises
    `InvalidBatch`, and as `decode_columns`.
    """
    for number, (at, header) in enumerate(batches):
        if lacks_max_timestamp(header):
            batch = data[at : at + header.size]
            largest = header.base_timestamp + max(decode_columns(batch, header).timestamps or (0,))
            if largest > _LARGEST_TIMESTAMP:
                raise InvalidBatch(f"invalid timestamps: base {header.base_timestamp}, maximum {largest}")
            seal(batch, header._replace(max_timestamp=now_ms if largest < 0 else largest), header.codec)
            batches[number] = at, parse_header(batch)


def _check_fields(header: BatchHeader, body: memoryview, magic: int) -> None:
    if header.magic != magic:
        raise InvalidBatch(f"produced batches must have format {magic}, not {header.magic}")
    if header.attributes & ~CODEC_MASK:
        if magic != MAGIC and header.attributes & (CONTROL | TRANSACTIONAL):
            raise InvalidBatch("transactional and control batches are not supported")
        raise InvalidBatch(f"a client may set only the codec in the attributes, not {header.attributes:#x}")
    if not is_known(header.codec):
        raise UnsupportedCodec(f"compression codec {header.codec} is not supported by this broker")
    if not 0 < header.record_count <= MAX_RECORDS_PER_BATCH:
        raise InvalidBatch(f"a batch must contain 1 to {MAX_RECORDS_PER_BATCH} records, not {header.record_count}")
    if header.last_offset_delta != header.record_count - 1:
        raise InvalidBatch(
            f"last_offset_delta {header.last_offset_delta} does not match the record count {header.record_count}"
        )
    if not 0 <= header.base_timestamp <= header.max_timestamp <= _LARGEST_TIMESTAMP and (
        magic == MAGIC or not all(-1 <= t <= _LARGEST_TIMESTAMP for t in (header.base_timestamp, header.max_timestamp))
    ):
        raise InvalidBatch(f"invalid timestamps: base {header.base_timestamp}, maximum {header.max_timestamp}")
    if header.producer_id < NO_PRODUCER:
        raise InvalidBatch(f"invalid producer id {header.producer_id}")
    if header.producer_id != NO_PRODUCER and (header.producer_epoch < 0 or header.base_sequence < 0):
        raise InvalidBatch(
            f"producer id {header.producer_id} has epoch {header.producer_epoch} and sequence {header.base_sequence}; "
            "neither may be negative"
        )
    if magic != MAGIC and header.codec != NONE and body:
        return
    try:
        size = plain_size(header.codec, body)
    except CorruptBatch as error:
        raise InvalidBatch(error.message) from None
    if size < header.record_count:
        raise InvalidBatch(f"{size} bytes cannot hold {header.record_count} records")
