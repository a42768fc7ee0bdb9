"""Split a byte stream into Kafka requests, each of which starts with its size."""

from __future__ import annotations

import struct

from flyq.host import accelerator
from flyq.model.errors import FlyqError, FrameTooLarge, MalformedFrame
from flyq.model.limits import MIB
from flyq.protocol.assembler import Frame, FrameAssembler
from flyq.protocol.frame import FrameHeader, Kind

if accelerator.ENABLED:
    from flyq.kafka import _wire

MAX_REQUEST = 8 * MIB
"""The size limit for all requests except Produce. It must allow for SyncGroup, which carries a group's assignments."""

WRONG_PORT = "this is the Kafka port; FlyQ clients and browsers must connect to listen.port (7171 by default)"

_SIZE_KEY_VERSION = struct.Struct(">ihh")
_PRODUCE = 0
_EMPTY = memoryview(b"")


class _Header(FrameHeader, frozen=True, gc=False):
    @property
    def size(self) -> int:
        return 4 + self.payload_size


class KafkaAssembler(FrameAssembler):
    """Assembles Kafka requests. A frame's payload is the whole request except for its size prefix."""

    __slots__ = ()

    def _split_frames(self, frames: list[Frame], end: int) -> tuple[int, FrameHeader | None]:
        """Add the complete requests in the first `end` bytes of the receive buffer (`_shared`) to `frames`.

        Return the number of bytes used, and the header of the next request if only its body is incomplete.
        """
        position, shared = 0, self._shared
        if accelerator.ENABLED:
            # The shared buffer is smaller than `MAX_REQUEST`, so a complete request in it is within that limit.
            position = _wire.cut(shared, end, self.max_payload, frames, Frame, _Header)
        while end - position >= 8:
            size, key, version = _SIZE_KEY_VERSION.unpack_from(shared, position)
            limit = self.max_payload if key == _PRODUCE else min(self.max_payload, MAX_REQUEST)
            if not 4 <= size <= limit:
                raise _invalid_size(bytes(shared[position : position + 4]), size, limit)
            header = _Header(Kind.REQUEST, key, version, 0, 0, size, 0)
            stop = position + 4 + size
            if stop > end:
                return position, header
            frames.append(Frame(header, _EMPTY, memoryview(bytearray(shared[position + 4 : stop])), 4 + size))
            position = stop
        return position, None

    def _frame(self, header: FrameHeader, view: memoryview) -> Frame:
        return Frame(header, _EMPTY, view[4:], len(view))


def _invalid_size(start: bytes, size: int, limit: int) -> FlyqError:
    if start.startswith(b"\x16\x03"):
        return MalformedFrame("the client uses TLS, but the Kafka listener does not; check security.protocol")
    if start == b"GET ":
        return MalformedFrame(WRONG_PORT)
    if size > limit:
        return FrameTooLarge(f"this Kafka request can have at most {limit} bytes, not {size}")
    return MalformedFrame(f"invalid Kafka request size {size}")
