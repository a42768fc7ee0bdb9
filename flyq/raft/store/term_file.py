"""The term file: the current term and the vote cast in it (RF4).

    file = "FLYQTERM" version:u16 cluster_size:u16 node_id:u64 term:u64 vote:u64 cluster_id crc:u32

Integers are big-endian. `cluster_size` is the length of `cluster_id` in bytes, and `crc` is the CRC-32C of all
preceding bytes. `vote` is the id of the node voted for plus 1, or 0 for no vote. The file is replaced atomically
and is durable before any message reveals its contents.
"""

from __future__ import annotations

import struct
from typing import NamedTuple

from fastcrc.crc32 import iscsi as crc32c

from flyq.model.errors import CorruptState, ForeignFolder
from flyq.model.limits import MAX_CLUSTER_ID
from flyq.raft.journal_format import RESTORE_ADVICE

MAGIC = b"FLYQTERM"
VERSION = 1

_HEADER = struct.Struct(">8sHHQQQ")
_CRC = struct.Struct(">I")
MAX_TERM_FILE_BYTES = _HEADER.size + MAX_CLUSTER_ID + _CRC.size


class TermVote(NamedTuple):
    """The current term and the vote cast in it, which must survive restarts."""

    term: int = 0
    vote: int | None = None


def encode_term(cluster_id: str, node_id: int, state: TermVote) -> bytes:
    """Encode the contents of a term file."""
    cluster = cluster_id.encode()
    vote = 0 if state.vote is None else state.vote + 1
    head = _HEADER.pack(MAGIC, VERSION, len(cluster), node_id, state.term, vote) + cluster
    return head + _CRC.pack(crc32c(head))


def decode_term(data: bytes, path: str, cluster_id: str, node_id: int) -> TermVote:
    """Decode a term file. Raises `CorruptState`, or `ForeignFolder` if it belongs to another node or cluster."""
    if len(data) < _HEADER.size + _CRC.size or not data.startswith(MAGIC):
        raise CorruptState(f"{path} is not a FlyQ term file, or its first bytes are damaged; {RESTORE_ADVICE}")
    _, version, size, owner, term, vote = _HEADER.unpack_from(data)
    end = _HEADER.size + size
    if len(data) != end + _CRC.size or crc32c(data[:end]) != _CRC.unpack_from(data, end)[0]:
        raise CorruptState(f"{path} is damaged: checksum mismatch; {RESTORE_ADVICE}")
    if version != VERSION:
        raise CorruptState(
            f"{path} has format version {version}, but this FlyQ reads {VERSION}; start the version that wrote it"
        )
    cluster = data[_HEADER.size : end].decode("utf-8", "replace")
    if (cluster, owner) != (cluster_id, node_id):
        raise ForeignFolder(
            f"{path} belongs to node {owner} of cluster {cluster!r}, but this is node {node_id} of {cluster_id!r}; use"
            " the correct data directory"
        )
    return TermVote(term, vote - 1 if vote else None)
