"""Decodes records and timestamps from batches.

A batch whose magic byte is `MAGIC` has FlyQ's own body format, which stores each record field as a column. Other
batches have Kafka's format.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import repeat

from flyq.host.filesystem import Buffer
from flyq.model.errors import CorruptBatch, FlyqError, UnsupportedCodec
from flyq.model.limits import MAX_RECORDS_PER_BATCH
from flyq.records.formats import kafka_compression
from flyq.records.formats.body import Columns
from flyq.records.formats.compression import decompress
from flyq.records.formats.objects import decode_body
from flyq.records.header import ALL_FORMATS, HEADER_SIZE, MAGIC, BatchHeader, check_batch
from flyq.records.message import StoredRecord


def plain_body(batch: Buffer, header: BatchHeader) -> Buffer:
    """Return the uncompressed body of a CRC-verified batch. Raises `CorruptBatch` and `UnsupportedCodec`."""
    stored = memoryview(batch)[HEADER_SIZE : header.size]
    if header.magic == MAGIC:
        return decompress(header.codec, stored)
    return kafka_compression.decompress(header.codec, stored)


def decode_columns(batch: Buffer, header: BatchHeader) -> Columns:
    """Decode the columns of a CRC-verified batch.

    Raises `UnsupportedCodec`, or `CorruptBatch` if the body is malformed, decompresses beyond the limit or disagrees
    with the header. The error includes the batch's offsets.
    """
    try:
        check_decodable(header)
        return decode_plain(plain_body(batch, header), header)
    except (CorruptBatch, UnsupportedCodec) as error:
        raise undecodable_error(header, error) from None


def check_decodable(header: BatchHeader) -> None:
    """Raise `CorruptBatch` if the header alone rules out decoding."""
    if header.magic not in ALL_FORMATS:
        raise CorruptBatch(f"the batch has unsupported body format {header.magic}")
    check_count(header.record_count)


def check_count(count: int) -> None:
    """Raise `CorruptBatch` if a batch declares too many records."""
    if count > MAX_RECORDS_PER_BATCH:
        raise CorruptBatch(f"a batch of {count} records exceeds the limit of {MAX_RECORDS_PER_BATCH}")


def undecodable_error(header: BatchHeader, error: FlyqError) -> FlyqError:
    """Return the error with the batch's offsets added."""
    message = f"offsets {header.base_offset} to {header.last_offset} cannot be decoded: {error.message}"
    return type(error)(message, {"offset": header.base_offset, "last_offset": header.last_offset})


def decode_plain(body: Buffer, header: BatchHeader) -> Columns:
    """Decode an uncompressed body of the header's format. Raises `CorruptBatch`."""
    return decode_body(body, header.magic, header.record_count, header.last_offset_delta)


def record_offsets(header: BatchHeader, columns: Columns) -> Sequence[int]:
    """Absolute offset of each record."""
    if columns.offsets is None:
        return range(header.base_offset, header.base_offset + header.record_count)
    return [header.base_offset + delta for delta in columns.offsets]


def record_timestamps(header: BatchHeader, columns: Columns) -> Iterable[int]:
    """Absolute timestamp (ms) of each record."""
    if columns.timestamps is None:
        return repeat(header.base_timestamp, header.record_count)
    return [header.base_timestamp + delta for delta in columns.timestamps]


def decode_records(batch: Buffer, header: BatchHeader) -> list[StoredRecord]:
    """Decode the records of a CRC-verified batch; an empty batch has none. Raises as `decode_columns`."""
    if header.record_count == 0:
        return []
    return stored_records(header, decode_columns(batch, header))


def stored_records(header: BatchHeader, columns: Columns) -> list[StoredRecord]:
    keys: Iterable[bytes | None] = repeat(None) if columns.keys is None else columns.keys
    fields = (record_offsets(header, columns), record_timestamps(header, columns), keys, columns.values)
    if columns.headers is None:
        return list(map(StoredRecord, *fields))
    return list(map(StoredRecord, *fields, [headers or () for headers in columns.headers]))


def read_records(data: Buffer) -> Iterator[StoredRecord]:
    """Yield the records of all batches in `data`, verifying each batch first. Raises `CorruptBatch`."""
    position = 0
    while position < len(data):
        header = check_batch(data, position, len(data) - position)
        yield from decode_records(memoryview(data)[position : position + header.size], header)
        position += header.size


def serialize_body(batch: Buffer) -> bytes:
    """Extract the body of a batch.

    Args:
        batch: One encoded batch.

    Returns:
        The bytes after the header, as stored.
    """
    return bytes(memoryview(batch)[HEADER_SIZE:])


def serialize_with_len(batch: Buffer) -> bytes:
    """Return a copy of the encoded batch, whose header includes its length.

    Args:
        batch: One encoded batch.

    Returns:
        The whole batch, which starts with its base offset and length.
    """
    return bytes(batch)
