"""Rewrites a batch for compaction, keeping some or none of its records (S8).

The format, base offset, last offset delta, leader epoch and producer fields are preserved. The format is FlyQ's if the
magic byte is `MAGIC`, and otherwise Kafka's.
"""

from __future__ import annotations

from collections.abc import Sequence

from flyq.host import accelerator
from flyq.host.filesystem import Buffer
from flyq.model.errors import RecordTooLarge
from flyq.model.limits import MAX_BATCH_BYTES
from flyq.records.formats import compression, kafka_body, kafka_compression
from flyq.records.formats.body import Columns, encode_body
from flyq.records.header import HEADER_SIZE, MAGIC, BatchHeader, seal
from flyq.records.reader import plain_body

if accelerator.ENABLED:
    from flyq.records.rewriting import _rewrite

_ZSTD = compression.codec_number("zstd")


def filter_batch(batch: Buffer, header: BatchHeader, columns: Columns, kept: Sequence[int]) -> bytearray:
    """Rewrite a batch with only the records at the positions `kept`, which must be increasing and not empty.

    Raises `RecordTooLarge` if the result exceeds `MAX_BATCH_BYTES`, which can happen only if the producer compressed
    the original better than the broker can.
    """
    base, deltas = header.base_timestamp, columns.timestamps
    times = [base] if deltas is None else [base + deltas[i] for i in kept]
    retimed = _retimed(header, len(kept), times[0], min(times), max(times))
    new_header = retimed or header._replace(record_count=len(kept))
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
    return _within_limit(new_header, body)


def filter_body(header: BatchHeader, body: Buffer, kept: bytearray) -> bytearray | None:
    """Like `filter_batch`, but let the accelerator copy the records from the result of `slices.body_in_place`.

    `kept` has a byte for each record: 1 to keep it, else 0. Returns None if the batch must be decoded instead.
    """
    if (selected := _rewrite.select(body, header.magic, header.last_offset_delta, kept)) is None:
        return None
    new_body, first, smallest, largest = selected
    base = header.base_timestamp
    new_header = _retimed(header, kept.count(1), base + first, base + smallest, base + largest)
    return None if new_header is None else _within_limit(new_header, new_body)


def _retimed(header: BatchHeader, count: int, first: int, smallest: int, largest: int) -> BatchHeader | None:
    """Return the header for `count` records with these timestamps, or None unless all timestamps are valid.

    Kafka records may have none (-1), and a producer can send a delta that overflows 64 bits.
    """
    if smallest < 0 or largest >= 2**63:
        return None
    base = first if header.magic == MAGIC else header.base_timestamp
    return header._replace(record_count=count, base_timestamp=base, max_timestamp=largest)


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
