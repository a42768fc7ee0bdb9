"""Raises glibc's mmap threshold so that large buffers are reused.

glibc unmaps freed blocks above the threshold (initially 128 KiB), so each new one causes page faults. The threshold
follows the largest freed block, up to 32 MiB, and freeing an untouched block raises it at no cost. Afterwards the
process may retain up to twice that size after a peak.
"""

from __future__ import annotations

_SIZE = 31 * 1024 * 1024
_done = False


def reuse_freed_memory() -> None:
    """Do that, once per process. Harmless where the C library is another."""
    global _done
    if not _done:
        _done = True
        bytes(_SIZE)  # zero pages of the system, none of which is touched
