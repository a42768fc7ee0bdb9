"""The snapshot file: a header with two checksums, followed by the serialized state machine (RF5).

    file = "FLYQSNAP" version:u16 cluster_size:u16 index:u64 term:u64 body_size:u64 body_crc:u32 cluster_id crc:u32 body

Big-endian, CRC-32C. The file is replaced atomically and is durable before the Raft journal is truncated.
"""

from __future__ import annotations

import struct

import msgspec
from fastcrc.crc32 import iscsi as crc32c

from flyq.model.errors import CorruptState
from flyq.model.limits import MAX_CLUSTER_ID
from flyq.raft.journal_format import RESTORE_ADVICE

MAGIC = b"FLYQSNAP"
VERSION = 1

_HEADER = struct.Struct(">8sHHQQQI")
_CRC = struct.Struct(">I")


class Snapshot(msgspec.Struct, frozen=True):
    """The serialized state machine (`body`) after applying the Raft log up to the entry with `index` and `term`."""

    cluster_id: str
    index: int
    term: int
    body: bytes


def encode_snapshot(snapshot: Snapshot) -> bytes:
    """Encode the contents of a snapshot file."""
    cluster = snapshot.cluster_id.encode()
    body_crc = crc32c(snapshot.body)
    numeric_fields = (snapshot.index, snapshot.term, len(snapshot.body), body_crc)
    head = _HEADER.pack(MAGIC, VERSION, len(cluster), *numeric_fields) + cluster
    return b"".join([head, _CRC.pack(crc32c(head)), snapshot.body])


def decode_snapshot(data: bytes, path: str) -> Snapshot:
    """Verify and decode a whole snapshot file. Raises `CorruptState`, which names `path`."""
    if len(data) < _HEADER.size or not data.startswith(MAGIC):
        raise CorruptState(f"{path} is not a FlyQ snapshot, or its first bytes are damaged; {RESTORE_ADVICE}")
    _, version, cluster_size, index, term, size, body_crc = _HEADER.unpack_from(data)
    end = _HEADER.size + cluster_size
    start = end + _CRC.size
    if cluster_size > MAX_CLUSTER_ID or len(data) < start or crc32c(data[:end]) != _CRC.unpack_from(data, end)[0]:
        raise CorruptState(f"{path} is damaged: header checksum mismatch; {RESTORE_ADVICE}")
    if version != VERSION:
        raise CorruptState(
            f"{path} has format version {version}, but this FlyQ reads {VERSION}; start the version that wrote it"
        )
    if len(data) - start != size:
        raise CorruptState(
            f"{path} is damaged: expected {size} bytes of state, found {len(data) - start}; {RESTORE_ADVICE}"
        )
    body = data[start:]
    if crc32c(body) != body_crc:
        raise CorruptState(f"{path} is damaged: state checksum mismatch; {RESTORE_ADVICE}")
    return Snapshot(data[_HEADER.size : end].decode("utf-8", "replace"), index, term, body)
