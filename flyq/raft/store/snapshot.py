"""The snapshot file: a header with two checksums, followed by the serialized state machine (RF5).

    file = "FLYQSNAP" version:u16 cluster_size:u16 index:u64 term:u64 body_size:u64 body_crc:u32 cluster_id crc:u32 body

In version 2, which is written only once the voters have changed, `body` starts with `voters_size:u16 voters` (V1).
Big-endian, CRC-32C. The file is replaced atomically and is durable before the Raft journal is truncated.
"""

from __future__ import annotations

import struct

import msgspec
from fastcrc.crc32 import iscsi as crc32c

from flyq.model.errors import CorruptState, MalformedFrame
from flyq.model.limits import MAX_CLUSTER_ID, MIB
from flyq.raft.journal_format import RESTORE_ADVICE
from flyq.raft.snapshot_body import SnapshotBody, checksum, parts_of
from flyq.raft.voter_set import decode_voters, encode_voters

MAGIC = b"FLYQSNAP"
VERSION = 1
VERSION_WITH_VOTERS = 2

_HEADER = struct.Struct(">8sHHQQQI")
_CRC = struct.Struct(">I")


class Snapshot(msgspec.Struct, frozen=True):
    """The serialized state machine (`body`) after applying the Raft log up to the entry with `index` and `term`."""

    cluster_id: str
    index: int
    term: int
    body: SnapshotBody
    voters: tuple[int, ...] = ()


def encode_snapshot(snapshot: Snapshot) -> list[bytes]:
    """Encode the contents of a snapshot file, in parts so that a large body is not copied."""
    cluster, version = snapshot.cluster_id.encode(), VERSION
    if voters := encode_voters(snapshot.voters):
        version, voters = VERSION_WITH_VOTERS, len(voters).to_bytes(2) + voters
    size, crc = len(voters) + len(snapshot.body), checksum(snapshot.body, voters)
    head = _HEADER.pack(MAGIC, version, len(cluster), snapshot.index, snapshot.term, size, crc) + cluster
    parts = [head + _CRC.pack(crc32c(head)) + voters, *parts_of(snapshot.body)]
    return parts if size > MIB else [b"".join(parts)]


def decode_snapshot(data: bytes, path: str) -> Snapshot:
    """Verify and decode a whole snapshot file. Raises `CorruptState`, which names `path`."""
    if len(data) < _HEADER.size or not data.startswith(MAGIC):
        raise CorruptState(f"{path} is not a FlyQ snapshot, or its first bytes are damaged; {RESTORE_ADVICE}")
    _, version, cluster_size, index, term, size, body_crc = _HEADER.unpack_from(data)
    end = _HEADER.size + cluster_size
    start = end + _CRC.size
    if cluster_size > MAX_CLUSTER_ID or len(data) < start or crc32c(data[:end]) != _CRC.unpack_from(data, end)[0]:
        raise CorruptState(f"{path} is damaged: header checksum mismatch; {RESTORE_ADVICE}")
    if version not in (VERSION, VERSION_WITH_VOTERS):
        raise CorruptState(
            f"{path} has format version {version}, but this FlyQ reads 1 and 2; start the version that wrote it"
        )
    if len(data) - start != size:
        raise CorruptState(
            f"{path} is damaged: expected {size} bytes of state, found {len(data) - start}; {RESTORE_ADVICE}"
        )
    body = data[start:]
    if crc32c(body) != body_crc:
        raise CorruptState(f"{path} is damaged: state checksum mismatch; {RESTORE_ADVICE}")
    voters: tuple[int, ...] = ()
    if version == VERSION_WITH_VOTERS:
        state_start = 2 + int.from_bytes(body[:2])
        try:
            voters, body = decode_voters(body[2:state_start]), body[state_start:]
        except MalformedFrame as error:
            raise CorruptState(f"{path} is damaged: {error.message}; {RESTORE_ADVICE}") from None
    return Snapshot(data[_HEADER.size : end].decode("utf-8", "replace"), index, term, body, voters)
