"""Reads the keys of a batch without decoding its values and headers."""

from __future__ import annotations

from flyq.host.filesystem import Buffer
from flyq.records.decoding.slices import body_in_place
from flyq.records.formats.objects import decode_keys
from flyq.records.header import BatchHeader


def read_keys(batch: Buffer, header: BatchHeader) -> list[bytes] | None:
    """Return the keys of a CRC-verified batch, without the null ones.

    Returns None if the caller must use `open_slices`; see `body_in_place`. Raises `CorruptBatch`.
    """
    if (body := body_in_place(batch, header)) is None:
        return None
    return decode_keys(body, header.magic, header.record_count, header.last_offset_delta)
