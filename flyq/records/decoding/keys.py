"""Reads the keys of a batch without decoding its values and headers, if the accelerator can."""

from __future__ import annotations

from typing import TYPE_CHECKING

from flyq.host import accelerator
from flyq.host.filesystem import Buffer
from flyq.records.decoding.slices import body_in_place
from flyq.records.header import BatchHeader

if TYPE_CHECKING or accelerator.ENABLED:
    from flyq.records.decoding import _keys


def read_keys(batch: Buffer, header: BatchHeader) -> list[bytes] | None:
    """Return the keys of a CRC-verified batch, without the null ones.

    Returns None if the caller must use `open_slices`; see `body_in_place`.
    """
    if (body := body_in_place(batch, header)) is None:
        return None
    return _keys.keys_in(body, header.magic, header.record_count, header.last_offset_delta)
