"""Small checksummed files: a 16-byte header (kind, version, length, CRC-32C of the content) and one CBOR item.

The `kind` is a four-byte tag that identifies the type of file.

The files are replaced atomically with `write_durably`, so a checksum mismatch means corruption, not a write that a
crash interrupted.
"""

from __future__ import annotations

import struct
from typing import Any

from fastcrc.crc32 import iscsi as crc32c

from flyq.host.filesystem import FileSystem, write_durably
from flyq.model.cbor import decode, encode
from flyq.model.errors import CorruptState, MalformedCbor

_HEADER = struct.Struct(">4sIII")
VERSION = 1
_MAX_FILE_BYTES = 64 * 1024 * 1024
"""The most bytes to read from a file. The largest expected file, with a million leader epochs, is far smaller."""


def encode_checked(kind: bytes, content: Any) -> bytes:
    """Return the header and the encoded content. `kind` must be four bytes long."""
    body = encode(content)
    return _HEADER.pack(kind, VERSION, len(body), crc32c(body)) + body


def decode_checked(data: bytes, kind: bytes, path: str) -> Any:
    """Verify the header and return the decoded content. Raises `CorruptState`, naming `path`."""
    if len(data) < _HEADER.size:
        raise CorruptState(f"{path} is too short ({len(data)} bytes)")
    stored_kind, version, length, crc = _HEADER.unpack_from(data)
    body = data[_HEADER.size :]
    if stored_kind != kind or length != len(body) or crc32c(body) != crc:
        raise CorruptState(f"{path} is damaged: its checksum, kind or length is wrong")
    if version != VERSION:
        raise CorruptState(
            f"{path} has format {version}, expected {VERSION}: it is damaged or was written by another version"
        )
    try:
        return decode(body)
    except MalformedCbor as error:
        raise CorruptState(f"{path} is damaged: {error.message}") from None


def write_checked(fs: FileSystem, path: str, kind: bytes, content: Any) -> None:
    """Replace the file durably. Raises `OSError`."""
    write_durably(fs, path, encode_checked(kind, content))


def read_checked(fs: FileSystem, path: str, kind: bytes) -> Any:
    """Read and verify a file, and return its content. Raises `FileNotFoundError`, `OSError`, `CorruptState`."""
    return decode_checked(fs.read_bytes(path, limit=_MAX_FILE_BYTES), kind, path)
