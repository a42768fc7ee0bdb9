"""Controls whether large buffers are reused or returned to the system.

glibc unmaps freed blocks above the threshold (initially 128 KiB), so each new one causes page faults. The threshold
follows the largest freed block, up to 32 MiB, and freeing an untouched block raises it at no cost. Afterwards the
process may retain up to twice that size after a peak.
"""

from __future__ import annotations

import ctypes
import mmap
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache

_SIZE = 31 * 1024 * 1024
_done = False


def reuse_freed_memory() -> None:
    """Raise glibc's mmap threshold, once per process. Harmless with another C library."""
    global _done
    if not _done:
        _done = True
        bytes(_SIZE)  # zero pages of the system, none of which is touched


def release_freed_memory() -> None:
    """Return to the system what glibc retains for reuse. Does nothing with another C library."""
    _malloc_trim()(0)


@cache
def _malloc_trim() -> Callable[[int], object]:
    try:
        return ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_size_t)(("malloc_trim", ctypes.CDLL(None)))
    except (AttributeError, OSError):
        return lambda _: None


@contextmanager
def scratch_memory(size: int) -> Iterator[memoryview]:
    """Provide a buffer whose pages take memory only from their first use until the end of the block."""
    mapping = mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE)
    try:
        yield memoryview(mapping)
    finally:
        mapping.madvise(mmap.MADV_DONTNEED)  # a traceback may still hold a view, which prevents closing
