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

FRAME = struct.Struct(">2sBBHHHIIII")
FRAME_SIZE = FRAME.size
assert FRAME_SIZE == 26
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


class Frame(msgspec.Struct, frozen=True, gc=False):
    """A complete frame. The receiver owns both views. A broker must return `cost` bytes to its budget when done."""

    header: FrameHeader
    metadata: memoryview
    payload: memoryview
    cost: int


def pack_frame(
    kind: int, api_key: int, api_version: int, correlation_id: int, metadata: bytes, payload_size: int = 0
) -> bytes:
    """Return the header and metadata. The caller must send `payload_size` bytes of payload after them."""
    head = _HEAD.pack(MAGIC, FRAME_VERSION, kind, api_key, api_version, 0, correlation_id, len(metadata), payload_size)
    # the CRC of one part continues in the next: crc32c(b, crc32c(a)) == crc32c(a + b)
    return head + _CRC.pack(crc32c(metadata, crc32c(head))) + metadata
