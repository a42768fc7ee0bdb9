"""Rewrites a batch with fewer or no records for compaction (S8).

The base offset, last offset delta, leader epoch and producer fields are preserved.
"""

from __future__ import annotations

from collections.abc import Sequence

from flyq.model.errors import RecordTooLarge
from flyq.model.limits import MAX_BATCH_BYTES
from flyq.records.body import Columns, encode_body
from flyq.records.compression import codec_number, compress
from flyq.records.header import (
    CODEC_MASK,
    CRC_FROM,
    HEADER_SIZE,
    PREFIX_SIZE,
    BatchHeader,
    computed_crc,
    pack_header,
)

_ZSTD = codec_number("zstd")


def thin_batch(header: BatchHeader, columns: Columns, kept: Sequence[int]) -> bytearray:
    """The batch with only the records at the places `kept` (rising, at least one). Raises `RecordTooLarge` if it
    comes out larger than any batch may be, which only one that another program had compressed better can."""
    deltas = columns.timestamps
    offsets = columns.offsets
    base = header.base_timestamp + (deltas[kept[0]] if deltas is not None else 0)
    times = [0] if deltas is None else [header.base_timestamp + deltas[i] - base for i in kept]
    keys, headers = columns.keys, columns.headers
    body = encode_body(
        times if any(times) else None,
        None if keys is None else [keys[i] for i in kept],
        [columns.values[i] for i in kept],
        None if headers is None else [headers[i] for i in kept],
        kept if offsets is None else [offsets[i] for i in kept],
    )
    for codec in (header.codec, _ZSTD):
        packed = compress(codec, body)
        if HEADER_SIZE + len(packed) <= MAX_BATCH_BYTES:
            return _sealed(header, packed, codec, base, base + max(times), len(kept))
    raise RecordTooLarge(
        f"the batch at offsets {header.base_offset} to {header.last_offset} would be {HEADER_SIZE + len(packed)} "
        f"bytes after compaction; the limit is {MAX_BATCH_BYTES}"
    )


def emptied_batch(header: BatchHeader) -> bytearray:
    """The batch without its records: what is left tells of its producer (P2)."""
    return _sealed(header, b"", 0, header.base_timestamp, header.max_timestamp, 0)


def _sealed(
    header: BatchHeader, body: bytes, codec: int, base_timestamp: int, max_timestamp: int, count: int
) -> bytearray:
    new = header._replace(
        batch_length=HEADER_SIZE - PREFIX_SIZE + len(body),
        attributes=header.attributes & ~CODEC_MASK | codec,
        base_timestamp=base_timestamp,
        max_timestamp=max_timestamp,
        record_count=count,
    )
    batch = bytearray(pack_header(new)) + body
    batch[CRC_FROM - 4 : CRC_FROM] = computed_crc(batch, 0, len(batch)).to_bytes(4, "big")
    return batch
