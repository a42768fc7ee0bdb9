"""Memory for large tables that are accessed at random, where address translation would cost more than the access."""

from __future__ import annotations

import contextlib
import mmap
import sys


def zeroed_memory(size: int) -> mmap.mmap:
    """Return `size` zero bytes, in huge pages if the system grants them. Raises `MemoryError`."""
    try:
        memory = mmap.mmap(-1, size, access=mmap.ACCESS_COPY)
    except OSError as error:
        raise MemoryError(f"cannot allocate {size} bytes: {error}") from error
    if sys.platform == "linux":
        with contextlib.suppress(OSError, AttributeError):  # the kernel or Python was built without them
            memory.madvise(mmap.MADV_HUGEPAGE)
    return memory
