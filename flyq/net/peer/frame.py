"""Inter-broker framing, without I/O: `size:u32 kind:u8 body`, big-endian, where `size` covers kind and body.

The size is checked against the current limit before any allocation (RF15). Small frames use the reader's buffer, and
large ones get their own. Frames have no checksum because TLS protects their integrity.

Release builds compile this module with mypyc; see CONTRIBUTING.md for the rules.
"""

from __future__ import annotations

import struct
from typing import Final, NamedTuple

from flyq.host.filesystem import Buffer
from flyq.model.errors import FrameTooLarge, MalformedFrame

_HEAD: Final = struct.Struct(">IB")

KIND_HELLO: Final = 1
KIND_MESSAGE: Final = 2
KIND_PING: Final = 3
KIND_PONG: Final = 4
KIND_CONTROL: Final = 5
KINDS: Final = (KIND_HELLO, KIND_MESSAGE, KIND_PING, KIND_PONG, KIND_CONTROL)
CONTROL_OFFER: Final = b"control"
"""The body of a ping whose sender accepts `KIND_CONTROL`. The peer sends none before it has received this."""

INITIAL_BUFFER_SIZE: Final = 2_048
"""The size of a reader's buffer until its peer is identified."""
_LARGE_FRAME_THRESHOLD: Final = 32 * 1024
"""A frame gets its own buffer if its missing bytes exceed this number, or half the size of the reader's buffer."""


class Frame(NamedTuple):
    """A complete frame. A large frame's body is a view that stays valid, because its buffer is not reused."""

    kind: int
    body: bytes | memoryview


def encode_frame(kind: int, body: Buffer = b"") -> bytes:
    return _HEAD.pack(len(body) + 1, kind) + body


def frame_head(kind: int, size: int) -> bytes:
    """Return the header for a body of `size` bytes."""
    return _HEAD.pack(size + 1, kind)


class FrameReader:
    """Splits a byte stream into frames. `limit`, the maximum size of kind and body, may be raised between frames.

    Either write into the buffer from `get_buffer` and call `received` with the byte count, or pass the bytes to `add`.
    Then call `next` until it returns None.
    """

    def __init__(self, limit: int, capacity: int = INITIAL_BUFFER_SIZE) -> None:
        self.limit = limit
        self._view = memoryview(bytearray(capacity))
        self._start = self._end = 0  # the unconsumed range of `_view`
        self._body: memoryview | None = None  # the body of a large frame that is being received
        self._filled = 0  # the bytes of `_body` received so far
        self._kind = 0

    @property
    def buffered_bytes(self) -> int:
        """The number of buffered bytes not yet returned as frames."""
        return self._end - self._start + (self._filled if self._body is not None else 0)

    def get_buffer(self) -> memoryview:
        """Return a non-empty buffer for the next bytes."""
        body = self._body
        if body is not None and self._filled < len(body):
            return body[self._filled :]
        start, end, capacity = self._start, self._end, len(self._view)
        if start == end:
            self._start = self._end = 0
            return self._view
        if start and (capacity - end) * 2 < capacity:
            self._move_to(self._view)
        elif end == capacity:
            self.grow_buffer(2 * capacity)
        return self._view[self._end :]

    @property
    def is_empty(self) -> bool:
        """Whether every received byte has been returned in a frame."""
        return self._body is None and self._start == self._end

    def received(self, size: int) -> None:
        body = self._body
        if body is not None and self._filled < len(body):
            self._filled += size
        else:
            self._end += size

    def add(self, data: Buffer) -> None:
        view, position = memoryview(data), 0
        while position < len(view):
            buffer = self.get_buffer()
            size = min(len(buffer), len(view) - position)
            buffer[:size] = view[position : position + size]
            self.received(size)
            position += size

    def grow_buffer(self, capacity: int) -> None:
        """Grow the buffer for small frames to at least `capacity` bytes."""
        if capacity > len(self._view):
            self._move_to(memoryview(bytearray(capacity)))

    def next(self) -> Frame | None:
        """Return the next complete frame, or None. After `FrameTooLarge` or `MalformedFrame`, disconnect."""
        if self._body is not None:
            return self._next_large(self._body)
        start, buffered_bytes = self._start, self._end - self._start
        if buffered_bytes < _HEAD.size:
            return None
        size, kind = _HEAD.unpack_from(self._view, start)
        if size > self.limit:
            raise FrameTooLarge(f"frame size of {size} bytes exceeds the limit of {self.limit}")
        if size < 1 or kind not in KINDS:
            raise MalformedFrame(f"invalid frame of kind {kind} and {size} bytes")
        frame_size = _HEAD.size - 1 + size
        if buffered_bytes < frame_size:
            if frame_size - buffered_bytes > min(_LARGE_FRAME_THRESHOLD, len(self._view) // 2):
                self._begin_large(kind, size - 1)
            return None
        frame = Frame(kind, bytes(self._view[start + _HEAD.size : start + frame_size]))
        self._start = start + frame_size
        return frame

    def _begin_large(self, kind: int, size: int) -> None:
        """Allocate a large frame's own buffer, and copy the part already received into it."""
        received = self._view[self._start + _HEAD.size : self._end]
        self._kind, self._filled = kind, len(received)
        self._body = memoryview(bytearray(size))
        self._body[: self._filled] = received
        self._start = self._end = 0

    def _next_large(self, body: memoryview) -> Frame | None:
        if self._filled < len(body):
            return None
        self._body = None
        return Frame(self._kind, body)

    def _move_to(self, target: memoryview) -> None:
        size = self._end - self._start
        target[:size] = self._view[self._start : self._end]
        self._view, self._start, self._end = target, 0, size
