"""Rewrites a batch for compaction, keeping some or none of its records (S8).

The format, base offset, last offset delta, leader epoch and producer fields are preserved. The format is FlyQ's if the
magic byte is `MAGIC`, and otherwise Kafka's.
"""

from __future__ import annotations

from collections.abc import Sequence

from flyq.host.filesystem import Buffer
from flyq.model.errors import RecordTooLarge
from flyq.model.limits import MAX_BATCH_BYTES
from flyq.records.formats import compression, kafka_body, kafka_compression
from flyq.records.formats.body import Columns, encode_body
from flyq.records.header import HEADER_SIZE, MAGIC, BatchHeader, seal
from flyq.records.reader import plain_body

_ZSTD = compression.codec_number("zstd")


def filter_batch(batch: Buffer, header: BatchHeader, columns: Columns, kept: Sequence[int]) -> bytearray:
    """Rewrite a batch with only the records at the positions `kept`, which must be increasing and not empty.

    Raises `RecordTooLarge` if the result exceeds `MAX_BATCH_BYTES`, which can happen only if the producer compressed
    the original better than the broker can.
    """
    base, deltas = header.base_timestamp, columns.timestamps
    times = [base] if deltas is None else [base + deltas[i] for i in kept]
    new_header = header._replace(record_count=len(kept))
    # Update the header's timestamps only if all are valid. Kafka records may have none (-1), and a producer can send a
    # delta that overflows 64 bits.
    if min(times) >= 0 and max(times) < 2**63:
        new_header = new_header._replace(
            base_timestamp=times[0] if header.magic == MAGIC else base, max_timestamp=max(times)
        )
    body: Buffer
    if header.magic == MAGIC:
        times = [time - new_header.base_timestamp for time in times]
        keys, headers, offsets = columns.keys, columns.headers, columns.offsets
        body = encode_body(
            times if any(times) else None,
            None if keys is None else [keys[i] for i in kept],
            [columns.values[i] for i in kept],
            None if headers is None else [headers[i] for i in kept],
            kept if offsets is None else [offsets[i] for i in kept],
        )
    else:
        body = kafka_body.select_records(plain_body(batch, header), kept)
    for codec in (header.codec, _ZSTD):
        result = with_body(new_header, body, codec)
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
