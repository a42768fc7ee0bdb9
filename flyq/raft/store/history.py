"""The history file, which exists once a node has stored a voter entry or learned of a forced recovery (V9).

    file = "FLYQHIST" recovery:u64 crc:u32

Big-endian, CRC-32C. `recovery` identifies the last forced recovery, and is 0 if there was none.
"""

from __future__ import annotations

import struct

from fastcrc.crc32 import iscsi as crc32c

from flyq.model.errors import CorruptState
from flyq.raft.journal_format import RESTORE_ADVICE

MAGIC = b"FLYQHIST"
_HEAD = struct.Struct(">8sQ")
_CRC = struct.Struct(">I")
HISTORY_BYTES = _HEAD.size + _CRC.size


def encode_history(recovery: int) -> bytes:
    head = _HEAD.pack(MAGIC, recovery)
    return head + _CRC.pack(crc32c(head))


def decode_history(data: bytes, path: str) -> int:
    """Return the recovery id. Raises `CorruptState`, which names `path`."""
    if len(data) != HISTORY_BYTES or data != encode_history(recovery := int(_HEAD.unpack_from(data)[1])):
        raise CorruptState(f"{path} is damaged: checksum mismatch; {RESTORE_ADVICE}")
    return recovery
