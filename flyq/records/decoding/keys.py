"""Reads the keys of a batch without decoding its values and headers, if the accelerator can."""

from __future__ import annotations

from typing import TYPE_CHECKING

from flyq.host import accelerator
from flyq.host.filesystem import Buffer
from flyq.model.limits import SMALL_BODY_BYTES
from flyq.records.decoding import slices
from flyq.records.decoding.bounded import small_body
from flyq.records.header import BatchHeader

if TYPE_CHECKING or accelerator.ENABLED:
    from flyq.records.decoding import _keys


def read_keys(batch: Buffer, header: BatchHeader) -> list[bytes] | None:
    """Return the keys of a CRC-verified batch, without the null ones.

    Returns None if the caller must use `open_slices`, as for a batch that needs the memory budget. Raises
    `CorruptBatch` or `UnsupportedCodec` if the batch cannot be decompressed.
    """
    if not accelerator.ENABLED or header.record_count > slices.SLICE_RECORDS:
        return None
    body = small_body(batch, header)
    if body is None or len(body) > SMALL_BODY_BYTES:
        return None
    return _keys.keys_in(body, header.magic, header.record_count, header.last_offset_delta)
