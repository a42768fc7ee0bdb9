"""The marker file in a Raft directory. It shows that the node has joined a cluster, so a journal must exist (RF18).

    file = "FLYQMARK" version:u16 cluster_size:u16 node_id:u64 cluster_id crc:u32

`cluster_size` is the length of `cluster_id` in bytes. Integers are big-endian, and `crc` is a CRC-32C. The marker is
written last during initialization, so an interrupted initialization can be repeated.
"""

from __future__ import annotations

import struct
from typing import NamedTuple

from fastcrc.crc32 import iscsi as crc32c

from flyq.model.errors import CorruptState
from flyq.model.limits import MAX_CLUSTER_ID
from flyq.raft.journal_format import RESTORE_ADVICE

MAGIC = b"FLYQMARK"
VERSION = 1

_HEADER = struct.Struct(">8sHHQ")
_CRC = struct.Struct(">I")
MAX_MARKER_BYTES = _HEADER.size + MAX_CLUSTER_ID + _CRC.size


class Marker(NamedTuple):
    """The cluster and node that own a directory."""

    cluster_id: str
    node_id: int


def encode_marker(marker: Marker) -> bytes:
    """Encode the contents of a marker file."""
    cluster = marker.cluster_id.encode()
    head = _HEADER.pack(MAGIC, VERSION, len(cluster), marker.node_id) + cluster
    return head + _CRC.pack(crc32c(head))


def decode_marker(data: bytes, path: str) -> Marker:
    """Decode a marker file. Raises `CorruptState`, which names `path`."""
    if len(data) < _HEADER.size + _CRC.size or not data.startswith(MAGIC):
        raise CorruptState(f"{path} is not a FlyQ marker, or its first bytes are damaged; {RESTORE_ADVICE}")
    _, version, size, node_id = _HEADER.unpack_from(data)
    end = _HEADER.size + size
    if len(data) != end + _CRC.size or crc32c(data[:end]) != _CRC.unpack_from(data, end)[0]:
        raise CorruptState(f"{path} is damaged: checksum mismatch; {RESTORE_ADVICE}")
    if version != VERSION:
        raise CorruptState(
            f"{path} has format version {version}, but this FlyQ reads {VERSION}; start the version that wrote it"
        )
    return Marker(data[_HEADER.size : end].decode("utf-8", "replace"), node_id)
