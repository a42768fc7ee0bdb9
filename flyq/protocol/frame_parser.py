"""Parses and checks the frames of the native protocol. See `frame.py` for their layout."""

from __future__ import annotations

from fastcrc.crc32 import iscsi as crc32c

from flyq.host import raw
from flyq.host.filesystem import Buffer
from flyq.model.errors import FrameTooLarge, MalformedFrame, UnsupportedVersion
from flyq.protocol.frame import FRAME_SIZE, FRAME_VERSION, MAGIC, Frame, FrameHeader

_FRAME_SIZE, _CRC_AT, _MAGIC, _VERSION = FRAME_SIZE, FRAME_SIZE - 4, int.from_bytes(MAGIC), FRAME_VERSION


def split_frames(
    shared: memoryview, end: raw.i64, max_metadata: raw.i64, max_payload: raw.i64, frames: list[Frame]
) -> tuple[int, FrameHeader | None]:
    """Append the complete frames in the first `end` bytes of the shared buffer to `frames`.

    Returns the position of the remainder, and its header if that is complete. Raises the errors of `parse_frame_header`
    and `whole_frame`; the caller must then close the connection.
    """
    data: raw.Bytes = raw.bytes_of(shared)
    if not 0 <= end <= len(shared):
        raise ValueError("the end is outside the buffer")
    at: raw.i64 = 0
    while end - at >= _FRAME_SIZE:
        header = _header_at(data, at, max_metadata, max_payload)
        metadata_size: raw.i64 = header.metadata_size
        payload_size: raw.i64 = header.payload_size
        size: raw.i64 = _FRAME_SIZE + metadata_size + payload_size
        if size > end - at:
            return at, header
        # The next read overwrites the shared buffer, so the frame gets its own copy.
        metadata = raw.bytes_at(data, at + _FRAME_SIZE, metadata_size)
        _check_crc(data, at, metadata)
        payload = bytearray(shared[at + size - payload_size : at + size])
        frames.append(Frame(header, memoryview(metadata), memoryview(payload), size))
        at += size
    return at, None


def parse_frame_header(data: Buffer, max_metadata: raw.i64, max_payload: raw.i64, position: raw.i64 = 0) -> FrameHeader:
    """Parse and validate the header at `position`, before the caller allocates memory for the frame.

    Raises `MalformedFrame`, `UnsupportedVersion` or `FrameTooLarge`.
    """
    view = memoryview(data)
    if not 0 <= position <= len(view) - _FRAME_SIZE:
        raise MalformedFrame("the frame's header is truncated")
    return _header_at(raw.bytes_of(view), position, max_metadata, max_payload)


def whole_frame(header: FrameHeader, view: memoryview) -> Frame:
    """Return the frame that fills `view`. Raises `MalformedFrame`."""
    if len(view) < _FRAME_SIZE:
        raise MalformedFrame("the frame's header is truncated")
    body = FRAME_SIZE + header.metadata_size
    metadata = view[FRAME_SIZE:body]
    _check_crc(raw.bytes_of(view), 0, metadata)
    return Frame(header, metadata, view[body:], len(view))


def _header_at(data: raw.Bytes, at: raw.i64, max_metadata: raw.i64, max_payload: raw.i64) -> FrameHeader:
    """`data` must have a whole header at `at`."""
    if _u16_at(data, at) != _MAGIC:
        raise MalformedFrame(f"a frame must start with {MAGIC!r}, not {raw.bytes_at(data, at, 2)!r}")
    version: raw.i64 = data[at + 2]
    if version != _VERSION:
        raise UnsupportedVersion(f"unsupported frame version {version}; expected {FRAME_VERSION}")
    kind: raw.i64 = data[at + 3]
    if not 1 <= kind <= 4:
        raise MalformedFrame(f"unknown frame kind {kind}")
    flags: raw.i64 = _u16_at(data, at + 8)
    if flags:
        raise MalformedFrame(f"unknown frame flags {flags:#06x}")
    metadata: raw.i64 = raw.u32_at(data, at + 14)
    if metadata > max_metadata:
        raise FrameTooLarge(f"frame metadata can have at most {max_metadata} bytes, not {metadata}")
    payload: raw.i64 = raw.u32_at(data, at + 18)
    if payload > max_payload:
        raise FrameTooLarge(f"a frame payload can have at most {max_payload} bytes, not {payload}")
    api_key, api_version, correlation_id = _u16_at(data, at + 4), _u16_at(data, at + 6), raw.u32_at(data, at + 10)
    return FrameHeader(kind, api_key, api_version, correlation_id, metadata, payload, raw.u32_at(data, at + _CRC_AT))


def _check_crc(data: raw.Bytes, at: raw.i64, metadata: Buffer) -> None:
    """`data` must have a whole header at `at`."""
    if crc32c(metadata, raw.crc32c_at(data, at, _CRC_AT)) != raw.u32_at(data, at + _CRC_AT):
        raise MalformedFrame("frame checksum mismatch")


def _u16_at(data: raw.Bytes, at: raw.i64) -> raw.i64:
    return data[at] << 8 | data[at + 1]
