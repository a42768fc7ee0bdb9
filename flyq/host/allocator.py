"""Controls whether large buffers are reused or returned to the system.

glibc returns freed blocks above its mmap threshold (initially 128 KiB) to the system, so each new large buffer causes
page faults. glibc raises the threshold to the size of the largest block freed so far, up to 32 MiB. Allocating and
freeing one large block, without touching its pages, therefore raises the threshold at no cost. An idle process may then
retain freed memory of up to twice the threshold.
"""

from __future__ import annotations

import ctypes
import mmap
import os
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache

_THRESHOLD_BYTES = 31 * 1024 * 1024
_M_ARENA_MAX = -8
_threshold_raised = False


def reuse_freed_memory() -> None:
    """Raise glibc's mmap threshold, once per process. Harmless with another C library."""
    global _threshold_raised
    if not _threshold_raised:
        _threshold_raised = True
        bytes(_THRESHOLD_BYTES)  # allocated and freed without touching any page


def use_one_heap() -> None:
    """Make new threads share glibc's main heap, unless `MALLOC_ARENA_MAX` is set.

    Each additional per-thread heap would retain up to 62 MiB that `release_freed_memory` cannot return. Because of the
    GIL, threads seldom contend for a heap.
    """
    if "MALLOC_ARENA_MAX" not in os.environ and (libc := _glibc()):
        libc.mallopt(_M_ARENA_MAX, 1)


def release_freed_memory() -> None:
    """Return the freed memory that glibc keeps for reuse to the system. Does nothing with another C library."""
    if libc := _glibc():
        libc.malloc_trim(ctypes.c_size_t(0))


@cache
def _glibc() -> ctypes.CDLL | None:
    libc = ctypes.CDLL(None)
    return libc if hasattr(libc, "gnu_get_libc_version") else None


@contextmanager
def scratch_memory(size: int) -> Iterator[memoryview]:
    """Provide a buffer whose pages take memory only from their first use until the end of the `with` block."""
    mapping = mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE)
    try:
        yield memoryview(mapping)
    finally:
        # Release the pages instead of closing the mapping: `close` fails while a traceback still holds a view of it.
        mapping.madvise(mmap.MADV_DONTNEED)
