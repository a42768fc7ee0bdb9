"""Paces large writes, so that they neither delay other flushes for long nor look like a hung disk (S15)."""

from __future__ import annotations

import contextlib
import errno
from collections.abc import Callable, Iterator, Sequence
from contextvars import ContextVar
from typing import Protocol

from flyq.host.clock import stopwatch
from flyq.model.limits import KIB, MIB

MIN_SLICE_BYTES = 256 * KIB
MAX_SLICE_BYTES = 8 * MIB
"""Bounds the delay when a disk suddenly slows down, as a cloud volume does when its burst credit ends."""
SLICE_SECONDS = 0.05
"""How much longer than the smallest slice a slice may take. The difference excludes the disk's latency, which smaller
slices would not reduce."""

_progress_listener: ContextVar[Callable[[], None]] = ContextVar("progress_listener", default=lambda: None)


class _Syncable(Protocol):
    def sync(self) -> None: ...


class _Appendable(_Syncable, Protocol):
    """The part of `filesystem.File` that is used here. That module imports this one."""

    path: str

    def append(self, buffers: Sequence[memoryview]) -> int: ...

    def close(self) -> None: ...


class SliceSize:
    """Adapts the number of bytes between two flushes to the speed of the disk."""

    def __init__(self) -> None:
        self.bytes = MIN_SLICE_BYTES
        self._smallest_slice_seconds = 0.0

    def flushed(self, seconds: float) -> None:
        """Record how long the flush of a whole slice took."""
        if self.bytes == MIN_SLICE_BYTES:
            self._smallest_slice_seconds = seconds
        excess = seconds - self._smallest_slice_seconds
        if excess <= SLICE_SECONDS / 2:
            self.bytes = min(2 * self.bytes, MAX_SLICE_BYTES)
        elif excess > SLICE_SECONDS:
            self.bytes = max(int(self.bytes * SLICE_SECONDS / excess), MIN_SLICE_BYTES)

    def flush(self, file: _Syncable) -> None:
        """Flush a whole slice, and adapt the size of the next one. Raises `OSError`."""
        started = stopwatch()
        file.sync()
        self.flushed(stopwatch() - started)
        _progress_listener.get()()


class BulkWriter:
    """Appends to a file, and flushes it in slices. The caller flushes the last slice and closes the file."""

    def __init__(self, file: _Appendable) -> None:
        self.file = file
        self._slice = SliceSize()
        self._unflushed = 0

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """Append all of `data`. Raises `OSError`, with ENOSPC after a short write."""
        position = 0
        while position < len(data):
            if self._unflushed == self._slice.bytes:
                self._slice.flush(self.file)
                self._unflushed = 0
            part = memoryview(data)[position:][: self._slice.bytes - self._unflushed]
            if self.file.append([part]) != len(part):
                raise OSError(errno.ENOSPC, "short write", self.file.path)
            position += len(part)
            self._unflushed += len(part)


@contextlib.contextmanager
def reporting_progress(listener: Callable[[], None]) -> Iterator[None]:
    """Call `listener` after each slice that this thread flushes."""
    token = _progress_listener.set(listener)
    try:
        yield
    finally:
        _progress_listener.reset(token)
