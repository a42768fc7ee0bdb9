"""The hints file: lower bounds on the commit index, used to detect a truncated Raft journal (RF4).

    file = hint*        hint = "\\xf1HNT" commit:u64 crc:u32      (CRC-32C over cluster id and the first 12 bytes)

Hints are appended after the journal's fdatasync, so they never exceed the journal's last durable index. A lost hint
only makes truncation harder to detect. Hints are therefore not synced, corrupt hints are skipped, and none are written
while the disk is full.
"""

from __future__ import annotations

import struct

from fastcrc.crc32 import iscsi as crc32c

from flyq.host.filesystem import DISK_FULL_ERRNOS, File, FileSystem, write_durably
from flyq.model.limits import KIB, MIB

_HINT = struct.Struct(">4sQ")
_CRC = struct.Struct(">I")
_TAG = b"\xf1HNT"
HINT_SIZE = _HINT.size + _CRC.size
MAX_HINTS_BYTES = 64 * KIB
"""The file is emptied once it exceeds this size."""


def encode_hint(cluster_id: str, commit: int) -> bytes:
    """Encode one hint with its checksum."""
    head = _HINT.pack(_TAG, commit)
    return head + _CRC.pack(crc32c(cluster_id.encode() + head))


def highest_hinted_commit(data: bytes, cluster_id: str) -> int:
    """Return the highest commit index among the valid hints in `data`, or 0 if there are none."""
    highest, seed = 0, cluster_id.encode()
    position = data.find(_TAG)
    while position >= 0:
        head = data[position : position + _HINT.size]
        crc = data[position + _HINT.size : position + HINT_SIZE]
        if len(crc) == _CRC.size and _CRC.unpack(crc)[0] == crc32c(seed + head):
            highest = max(highest, int(_HINT.unpack(head)[1]))
        position = data.find(_TAG, position + 1)
    return highest


class Hints:
    """One node's hints file. Calls block and may raise `OSError`."""

    def __init__(self, fs: FileSystem, path: str, cluster_id: str) -> None:
        self._fs = fs
        self._path = path
        self._cluster_id = cluster_id
        self._file: File | None = None
        self._size = 0

    def load(self) -> int:
        """Return the highest stored commit index, or 0 if there is none."""
        if not self._fs.exists(self._path):
            return 0
        return highest_hinted_commit(self._fs.read_bytes(self._path, limit=MIB), self._cluster_id)

    def note(self, commit: int) -> None:
        """Append a hint without syncing it. A short write leaves an invalid hint, which `load` skips."""
        try:
            if self._file is None:
                self._file = self._fs.open_append(self._path)
                self._size = self._file.size()
            if self._size > MAX_HINTS_BYTES:
                self._file.truncate(0)
                self._size = 0
            self._size += self._file.append([encode_hint(self._cluster_id, commit)])
        except OSError as error:
            _ignore_if_disk_full(error)

    def replace(self, commit: int) -> None:
        """Durably replace all hints with one for `commit`. On a full disk the old hints remain."""
        self.close()
        try:
            write_durably(self._fs, self._path, encode_hint(self._cluster_id, commit))
        except OSError as error:
            _ignore_if_disk_full(error)

    def close(self) -> None:
        """Close the file; `note` opens it again."""
        if self._file is not None:
            self._file.close()
            self._file = None


def _ignore_if_disk_full(error: OSError) -> None:
    """Raise `error`, unless the disk is full: a lost hint is no reason to stop the node."""
    if error.errno not in DISK_FULL_ERRNOS:
        raise error
