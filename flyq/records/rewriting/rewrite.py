"""Rewrites a batch for compaction, keeping some or none of its records (S8).

The format, base offset, last offset delta, leader epoch and producer fields are preserved. The format is FlyQ's if the
magic byte is `MAGIC`, and otherwise Kafka's.
"""

from __future__ import annotations

from flyq.host.filesystem import Buffer
from flyq.model.errors import CorruptBatch, RecordTooLarge
from flyq.model.limits import MAX_BATCH_BYTES
from flyq.records.formats import compression, kafka_compression
from flyq.records.header import HEADER_SIZE, MAGIC, BatchHeader, seal
from flyq.records.rewriting.transcode import BodyWriter

_ZSTD = compression.codec_number("zstd")


def filter_body(header: BatchHeader, body: Buffer, kept: bytearray) -> bytearray:
    """Build a batch from the records of an uncompressed body whose byte in `kept` is 1. At least one must be.

    Raises `CorruptBatch`, or `RecordTooLarge` if the result exceeds `MAX_BATCH_BYTES`, which can happen only if the
    producer compressed the original better than the broker can.
    """
    writer, base = BodyWriter(), header.base_timestamp
    writer.choose(body, header.magic, header.last_offset_delta, kept)
    # Kafka records may have no timestamp (-1), and a producer can send a delta that overflows 64 bits.
    has_valid_times = base + writer.smallest >= 0 and base + writer.largest < 2**63
    rebase = has_valid_times and header.magic == MAGIC
    if (new_body := writer.chosen_body(rebase)) is None:
        raise CorruptBatch("the batch was modified after it was validated")
    new_header = header._replace(
        record_count=writer.count,
        base_timestamp=base + writer.first if rebase else base,
        max_timestamp=base + writer.largest if has_valid_times else header.max_timestamp,
    )
    return _within_limit(new_header, new_body)


def _within_limit(header: BatchHeader, body: Buffer) -> bytearray:
    """Build a batch with the header's codec, or with zstd if it would otherwise be too large."""
    for codec in (header.codec, _ZSTD):
        result = with_body(header, body, codec)
        if len(result) <= MAX_BATCH_BYTES:
            return result
    raise RecordTooLarge(
        f"the batch at offsets {header.base_offset} to {header.last_offset} would be {len(result)} "
        f"bytes after compaction; the limit is {MAX_BATCH_BYTES}"
    )


def emptied_batch(header: BatchHeader) -> bytearray:
    """Build a batch with the same header but no records. The header preserves the producer's state (P2)."""
    return with_body(header._replace(record_count=0), b"", compression.NONE)


def with_body(header: BatchHeader, body: Buffer, codec: int, *, fast: bool = False) -> bytearray:
    """Build a batch from a header and an uncompressed body of the header's format."""
    compress = compression.compress if header.magic == MAGIC else kafka_compression.compress
    batch = bytearray(HEADER_SIZE) + compress(codec, body, fast=fast)
    seal(batch, header, codec)
    return batch
