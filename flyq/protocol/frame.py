"""A frame of FlyQ's native protocol: a 26-byte header, CBOR metadata, then a raw payload. Numbers are big-endian.

    0  magic          2 bytes "FQ"
    2  version        u8, 1
    3  kind           u8: 1 request, 2 response, 3 error, 4 heartbeat
    4  api key        u16
    6  api version    u16
    8  flags          u16, 0 (reserved; a receiver refuses bits that it does not know)
    10 correlation id u32
    14 metadata size  u32
    18 payload size   u32
    22 crc            u32, CRC-32C of bytes 0-21 and the metadata

The payload is outside the CRC: record batches carry their own.
"""

from __future__ import annotations

import enum
import struct

import msgspec
from fastcrc.crc32 import iscsi as crc32c

from flyq.host.filesystem import Buffer
from flyq.model.errors import FrameTooLarge, MalformedFrame, UnsupportedVersion

FRAME = struct.Struct(">2sBBHHHIIII")
FRAME_SIZE = FRAME.size
assert FRAME_SIZE == 26
_CRC_AT = FRAME_SIZE - 4
_HEAD = struct.Struct(FRAME.format[:-1])
_CRC = struct.Struct(">I")

MAGIC = b"FQ"
FRAME_VERSION = 1


class Kind(enum.IntEnum):
    """The type of a frame."""

    REQUEST = 1
    RESPONSE = 2
    ERROR = 3
    HEARTBEAT = 4


class FrameHeader(msgspec.Struct, frozen=True, gc=False):
    """A parsed frame header, without the magic, version and flags."""

    kind: int
    api_key: int
    api_version: int
    correlation_id: int
    metadata_size: int
    payload_size: int
    crc: int

    @property
    def size(self) -> int:
        """Bytes of the whole frame."""
        return FRAME_SIZE + self.metadata_size + self.payload_size

    @property
    def body_size(self) -> int:
        """Bytes after the header."""
        return self.metadata_size + self.payload_size


def pack_frame(
    kind: int, api_key: int, api_version: int, correlation_id: int, metadata: bytes, payload_size: int = 0
) -> bytes:
    """Return the header and metadata. The caller must send `payload_size` bytes of payload after them."""
    head = _HEAD.pack(MAGIC, FRAME_VERSION, kind, api_key, api_version, 0, correlation_id, len(metadata), payload_size)
    # the CRC of one part continues in the next: crc32c(b, crc32c(a)) == crc32c(a + b)
    return head + _CRC.pack(crc32c(metadata, crc32c(head))) + metadata


def parse_frame_header(data: Buffer, max_metadata: int, max_payload: int, position: int = 0) -> FrameHeader:
    """Parse and validate the header at `position`, before the caller allocates memory for the frame.

    Raises `MalformedFrame`, `UnsupportedVersion` or `FrameTooLarge`.
    """
    magic, version, kind, api_key, api_version, flags, correlation, metadata, payload, crc = FRAME.unpack_from(
        data, position
    )
    if magic != MAGIC:
        raise MalformedFrame(f"a frame must start with {MAGIC!r}, not {bytes(magic)!r}")
    if version != FRAME_VERSION:
        raise UnsupportedVersion(f"unsupported frame version {version}; expected {FRAME_VERSION}")
    if not 1 <= kind <= 4:
        raise MalformedFrame(f"unknown frame kind {kind}")
    if flags:
        raise MalformedFrame(f"unknown frame flags {flags:#06x}")
    if metadata > max_metadata:
        raise FrameTooLarge(f"frame metadata can have at most {max_metadata} bytes, not {metadata}")
    if payload > max_payload:
        raise FrameTooLarge(f"a frame payload can have at most {max_payload} bytes, not {payload}")
    return FrameHeader(kind, api_key, api_version, correlation, metadata, payload, crc)


def check_frame_crc(data: Buffer, header: FrameHeader, position: int = 0) -> None:
    """Raise `MalformedFrame` if the header at `position` and the metadata after it fail the checksum."""
    view = memoryview(data)
    crc = crc32c(view[position : position + _CRC_AT])
    if crc32c(view[position + FRAME_SIZE : position + FRAME_SIZE + header.metadata_size], crc) != header.crc:
        raise MalformedFrame("frame checksum mismatch")
