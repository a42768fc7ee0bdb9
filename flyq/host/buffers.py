"""Allocates buffers that are about to be overwritten."""

from __future__ import annotations

from flyq.host import raw


def uninitialized(size: raw.i64) -> bytearray:
    """Like `bytearray(size)`, but the memory may not be cleared. The caller must overwrite or remove every byte."""
    if size < 0:
        raise ValueError("negative size")
    return raw.new_buffer(size)
