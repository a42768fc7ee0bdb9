"""Assemble frames from received bytes, without I/O and with little copying.

The caller reads into `get_buffer()` and then calls `received(n)`. Small frames use a buffer shared by all connections
of a loop, so idle connections hold no memory. Large frames are read directly into their own buffers.

A frame's size is checked, and reserved from `budget`, before allocation. If the budget is full, `wanted` is set, and
the caller pauses reading until it can call `granted`. While the budget is crowded, a read takes at most `_SIP`
unreserved bytes, so that many partial frames hold little memory.
"""

from __future__ import annotations

import msgspec

from flyq.host import accelerator
from flyq.host.filesystem import Buffer
from flyq.model.limits import KIB, MAX_METADATA, MAX_PAYLOAD
from flyq.protocol.budget import RECEIVE_BUFFER, ByteBudget
from flyq.protocol.frame import FRAME_SIZE, FrameHeader, check_frame_crc, parse_frame_header

if accelerator.ENABLED:
    from flyq.protocol import _assembler

__all__ = ["RECEIVE_BUFFER", "ByteBudget", "Frame", "FrameAssembler"]

_DIRECT = 16 * KIB
"""A frame of which at least that much is missing is received into its own memory; below, copying is cheaper."""
_SIP = KIB
"""What a read takes while the budget is crowded: most requests that are not batches, or the start of a batch."""


class Frame(msgspec.Struct, frozen=True, gc=False):
    """A whole frame. Both views belong to its receiver, who gives `cost` back to the budget when done with it."""

    header: FrameHeader
    metadata: memoryview
    payload: memoryview
    cost: int


class FrameAssembler:
    """One direction of one connection. Another frame format overrides `_cut` and `_frame`."""

    def __init__(
        self,
        shared: bytearray,
        budget: ByteBudget,
        *,
        max_metadata: int = MAX_METADATA,
        max_payload: int = MAX_PAYLOAD,
    ) -> None:
        self.max_metadata = max_metadata
        self.max_payload = max_payload
        self.wanted = 0
        self._shared = memoryview(shared)
        self._budget = budget
        self._rest = b""  # an incomplete header or small frame, or the start of one that waits for memory
        self._view: memoryview | None = None  # a large frame under way ...
        self._filled = 0  # ... and how much of it is there
        self._header: FrameHeader | None = None
        self._taken = 0  # from the budget: the whole frame, or only `_rest` while its size or memory is unknown

    @property
    def is_idle(self) -> bool:
        """No part of a frame is waiting for its rest."""
        return not self._rest and self._view is None

    @property
    def is_direct(self) -> bool:
        """The next bytes belong to one frame that has its memory; a read brings no more than its rest."""
        return self._view is not None

    @property
    def reserved(self) -> int:
        """Bytes taken from the budget for the whole of a frame under way; 0 = none."""
        return self._taken if self._view is not None or self._taken > len(self._rest) else 0

    @property
    def held(self) -> int:
        """While `wanted` is set: what the start of the frame takes of the budget."""
        return self._taken

    def get_buffer(self) -> memoryview:
        """Where to receive to; never empty. Not to be called while `wanted` is set."""
        if self._view is not None:
            return self._view[self._filled :]
        rest = len(self._rest)
        if rest:
            self._shared[:rest] = self._rest
        if self._budget.is_crowded:
            return self._shared[rest : self._taken if self._taken > rest else rest + _SIP]
        return self._shared[rest:]

    def received(self, count: int) -> list[Frame]:
        """`count` bytes came into the buffer. Raises the errors of `parse_frame_header` and `check_frame_crc`: the
        connection is over then."""
        if self._view is not None:
            self._filled += count
            return [self._finish(self._view)] if self._filled == len(self._view) else []
        end = len(self._rest) + count
        frames: list[Frame] = []
        at, header = self._cut(frames, end)
        if not at and header is not None and self._taken == header.size:
            self._rest = bytes(self._shared[:end])  # more of a small frame that has its memory
            return frames
        before, self._taken, self._rest = self._taken, 0, b""
        if at:
            self._budget.take(at)
        if before:
            self._budget.give(before)
        if at < end:
            self._keep(header, self._shared[at:end])
        return frames

    def granted(self) -> None:
        """`wanted` bytes were taken from the budget for this connection."""
        size, self.wanted = self.wanted, 0
        rest, held = self._rest, self._taken
        self._rest = b""
        self._begin(size, rest)
        self._budget.give(held)

    def close(self) -> None:
        taken, self._taken = self._taken, 0
        self._view = None
        self._rest = b""
        self.wanted = 0
        if taken:
            self._budget.give(taken)

    def _cut(self, frames: list[Frame], end: int) -> tuple[int, FrameHeader | None]:
        """Cut the frames out of the shared buffer, whose first `end` bytes are filled. Returns where the rest begins,
        and its header if that is there."""
        at = 0
        shared = self._shared
        if accelerator.ENABLED:
            at = _assembler.cut(shared, end, self.max_metadata, self.max_payload, frames, Frame, FrameHeader)
        while end - at >= FRAME_SIZE:
            header = parse_frame_header(shared, self.max_metadata, self.max_payload, at)
            size = header.size
            if at + size > end:
                return at, header
            check_frame_crc(shared, header, at)
            # the shared buffer is received into again: a frame's own copy is made here, once
            body = memoryview(bytearray(shared[at + FRAME_SIZE : at + size]))
            frames.append(Frame(header, body[: header.metadata_size], body[header.metadata_size :], size))
            at += size
        return at, None

    def _keep(self, header: FrameHeader | None, start: memoryview) -> None:
        """Hold the start of a frame, and get memory for the whole of it: now, or when it is our turn."""
        if header is None:
            taken = len(start)
            self._budget.take(taken)
        else:
            taken = size = header.size
            if size - len(start) < _DIRECT and size <= len(self._shared):
                has_room = self._budget.try_take_little(size)
            elif self._budget.try_take(size):
                self._header = header
                self._begin(size, start)
                return
            else:
                has_room = False
            if not has_room:
                self._header = header
                self.wanted = size
                taken = len(start)
                self._budget.take(taken)
        self._rest = bytes(start)
        self._taken = taken

    def _begin(self, size: int, start: Buffer) -> None:
        self._taken = size
        self._view = memoryview(bytearray(size))
        self._filled = len(start)
        self._view[: self._filled] = start

    def _finish(self, view: memoryview) -> Frame:
        assert self._header is not None
        frame = self._frame(self._header, view)
        self._view = self._header = None
        self._taken = 0
        return frame

    def _frame(self, header: FrameHeader, view: memoryview) -> Frame:
        check_frame_crc(view, header)
        body = FRAME_SIZE + header.metadata_size
        return Frame(header, view[FRAME_SIZE:body], view[body:], len(view))
