"""Validates record batches and decodes them into `ConsumerRecord` objects, column by column."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import repeat

from flyq.client.records import ConsumerRecord
from flyq.host.filesystem import Buffer
from flyq.model.errors import CorruptBatch
from flyq.records.compression import NONE, plain_size
from flyq.records.header import HEADER_SIZE, BatchHeader, check_batch
from flyq.records.reader import decode_columns, record_offsets, record_timestamps

_MANY = 256 * 1024
"""A body of that many bytes once inflated takes long enough to decode in a thread."""


def check(batch: Buffer, header: BatchHeader, *, check_crc: bool, max_decompressed: int) -> None:
    """Refuse a damaged batch, or one that would inflate beyond `max_decompressed` bytes, before anything of that
    size is allocated. Raises `CorruptBatch` naming the offsets."""
    if check_crc:
        check_batch(batch, 0, len(batch))
    if header.codec == NONE or header.record_count == 0:
        return
    where = {"offset": header.base_offset, "last_offset": header.last_offset}
    try:
        size = plain_size(header.codec, memoryview(batch)[HEADER_SIZE : header.size])
    except CorruptBatch as error:
        message = f"offsets {header.base_offset} to {header.last_offset} cannot be decoded: {error.message}"
        raise CorruptBatch(message, where) from None
    if size > max_decompressed:
        raise CorruptBatch(
            f"offsets {header.base_offset} to {header.last_offset} would decompress to {size} bytes, more than "
            f"max_decompressed_bytes={max_decompressed}; skip them or raise the limit",
            where,
        )


def is_heavy(batch: Buffer, header: BatchHeader) -> bool:
    """Does it take long enough to inflate to be worth a thread? For a batch that passed `check`."""
    return header.codec != NONE and plain_size(header.codec, memoryview(batch)[HEADER_SIZE : header.size]) > _MANY


def to_records(
    topic: str, partition: int, batch: Buffer, header: BatchHeader, from_offset: int
) -> list[ConsumerRecord]:
    """The records of a checked batch from `from_offset` on. Raises `CorruptBatch` and `UnsupportedCodec` naming the
    offsets."""
    if header.record_count == 0:
        return []
    columns = decode_columns(batch, header)
    keys: Iterable[bytes | None] = repeat(None) if columns.keys is None else columns.keys
    headers: Iterable[object] = repeat(()) if columns.headers is None else [h or () for h in columns.headers]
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
