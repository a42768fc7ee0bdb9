"""Copies complete Kafka requests out of a receive buffer. Each starts with its size, its API key and its version."""

from __future__ import annotations

from flyq.host import raw
from flyq.kafka.frame_headers import KafkaHeader
from flyq.protocol.frame import Frame, Kind

_REQUEST = Kind.REQUEST
_EMPTY = memoryview(b"")


def split_requests(
    shared: memoryview, end: raw.i64, limit: raw.i64, frames: list[Frame]
) -> tuple[int, KafkaHeader | None]:
    """Append the leading requests in `shared[:end]` to `frames`, while they are complete and have 4 to `limit` bytes.

    Returns the position of the remainder, and its header if that is complete. The caller must check its size.
    """
    data: raw.Bytes = raw.bytes_of(shared)
    if not 0 <= end <= len(shared):
        raise ValueError("the end is outside the buffer")
    at: raw.i64 = 0
    while end - at >= 8:
        size: raw.i64 = raw.i32_at(data, at)
        header = KafkaHeader(_REQUEST, raw.i16_at(data, at + 4), raw.i16_at(data, at + 6), 0, 0, size, 0)
        if not 4 <= size <= min(limit, end - at - 4):
            return at, header
        frames.append(Frame(header, _EMPTY, memoryview(bytearray(shared[at + 4 : at + 4 + size])), 4 + size))
        at += 4 + size
    return at, None
