"""Reads that never wait for the disk: Linux's preadv2(2) with `RWF_NOWAIT`.

A Python that was built against a glibc before 2.26, such as conda-forge's, lacks the call even if the C library that it
runs with has it. It is then called through ctypes.
"""

from __future__ import annotations

import ctypes
import errno
import os
import struct
from collections.abc import Callable

_RWF_NOWAIT = 8  # the same on every architecture
_IOVEC = struct.Struct("PN")
RETRY_ERRORS = frozenset((errno.EAGAIN, errno.EINTR, errno.EOPNOTSUPP, errno.ENOSYS, errno.EPERM))
"""An ordinary read may still succeed. The last three come from a file system, kernel or sandbox without the call."""

CachedRead = Callable[[int, bytearray, int], int]
"""Takes a descriptor, a buffer that is not empty and an offset. Returns the bytes read, or raises `OSError`."""


def through_python(fd: int, buffer: bytearray, offset: int) -> int:
    return os.preadv(fd, [buffer], offset, _RWF_NOWAIT)


def through_libc(libc: ctypes.CDLL) -> CachedRead | None:
    """Return None if `libc`, which must be loaded with `use_errno`, lacks the call."""
    # In a 32-bit glibc, `preadv2` takes a 32-bit offset. musl has only that name, and always 64-bit offsets.
    preadv2 = getattr(libc, "preadv64v2", None) or getattr(libc, "preadv2", None)
    if preadv2 is None:
        return None
    preadv2.argtypes = ctypes.c_int, ctypes.c_char_p, ctypes.c_int, ctypes.c_int64, ctypes.c_int
    preadv2.restype = ctypes.c_ssize_t

    def read(fd: int, buffer: bytearray, offset: int) -> int:
        first_byte = ctypes.c_char.from_buffer(buffer)  # while this exists, the buffer cannot move
        count: int = preadv2(fd, _IOVEC.pack(ctypes.addressof(first_byte), len(buffer)), 1, offset, _RWF_NOWAIT)
        if count < 0:
            code = ctypes.get_errno()
            raise OSError(code, os.strerror(code))
        return count

    return read


read: CachedRead | None = (
    through_python if hasattr(os, "RWF_NOWAIT") else through_libc(ctypes.CDLL(None, use_errno=True))
)
"""None on a system without the call, such as macOS."""
