"""Splits received bytes into frames of the native protocol, without I/O and with little copying.

The caller reads into `get_buffer()` and then calls `received(n)`. Small frames use a buffer shared by all connections
of a loop, so idle connections use no buffer memory. Large frames are read directly into their own buffers.

A client uses `ResponseAssembler`. A broker must limit the memory of all its connections, and uses `FrameAssembler`.
"""

from __future__ import annotations

from flyq.host import buffers
from flyq.host.filesystem import Buffer
from flyq.model.limits import KIB
from flyq.protocol.frame import Frame, FrameHeader
from flyq.protocol.frame_parser import split_frames, whole_frame

RECEIVE_BUFFER = 256 * KIB
"""The size of the shared buffer for small frames, which also limits one socket read into that buffer."""
_DIRECT_READ_BYTES = 16 * KIB
"""A frame with at least this many bytes still to come is read into its own buffer. For fewer, copying is cheaper."""


def needs_own_buffer(size: int, received: int, shared: memoryview) -> bool:
    """Return whether the rest of a frame of `size` bytes is read into a `frame_buffer`."""
    return size - received >= _DIRECT_READ_BYTES or size > len(shared)


def frame_buffer(size: int, start: Buffer) -> memoryview:
    """Return a buffer for a frame that begins with `start`. The rest is not cleared, so it must be received in full."""
    view = memoryview(buffers.uninitialized(size))
    view[: len(start)] = start
    return view


class ResponseAssembler:
    """Assembles the frames that a client receives. It holds one partial frame, within the size limits."""

    def __init__(self, shared: memoryview, *, max_metadata: int, max_payload: int) -> None:
        self._shared = shared
        self._max_metadata = max_metadata
        self._max_payload = max_payload
        self._partial = b""  # the start of a frame that has no buffer of its own
        self._large: tuple[FrameHeader, memoryview] | None = None
        self._filled = 0  # the bytes of `_large` received so far

    @property
    def is_idle(self) -> bool:
        """Whether no frame is partly received."""
        return not self._partial and self._large is None

    def get_buffer(self) -> memoryview:
        """Return a non-empty buffer for the next read."""
        if self._large is not None:
            return self._large[1][self._filled :]
        if not self._partial:
            return self._shared
        self._shared[: len(self._partial)] = self._partial
        return self._shared[len(self._partial) :]

    def received(self, count: int) -> list[Frame]:
        """Process `count` bytes that were read into the buffer, and return the completed frames. See `split_frames`."""
        if self._large is not None:
            (header, view), self._filled = self._large, self._filled + count
            if self._filled < len(view):
                return []
            self._large = None
            return [whole_frame(header, view)]
        frames: list[Frame] = []
        end, self._partial = len(self._partial) + count, b""
        position, next_header = split_frames(self._shared, end, self._max_metadata, self._max_payload, frames)
        if next_header is not None and needs_own_buffer(next_header.size, end - position, self._shared):
            self._large = next_header, frame_buffer(next_header.size, self._shared[position:end])
            self._filled = end - position
        elif position < end:
            self._partial = bytes(self._shared[position:end])
        return frames

    def close(self) -> None:
        self._partial, self._large = b"", None
