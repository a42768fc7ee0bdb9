"""The hints file: lower bounds on the commit index, used to detect a truncated journal (RF4).

    file = hint*        hint = "\\xf1HNT" commit:u64 crc:u32      (CRC-32C over cluster id and the first 12 bytes)

Hints are appended after the journal's fdatasync, so they never exceed the durable index. Losing one only weakens the
check: hints are not synced, corrupt ones are skipped, and none are written while the disk is full.
"""

from __future__ import annotations

import contextlib
import struct
from collections.abc import Iterator

from fastcrc.crc32 import iscsi as crc32c

from flyq.host.filesystem import NO_ROOM, File, FileSystem, write_durably
from flyq.model.limits import KIB, MIB

_HINT = struct.Struct(">4sQ")
_CRC = struct.Struct(">I")
_TAG = b"\xf1HNT"
HINT_SIZE = _HINT.size + _CRC.size
MAX_HINTS_BYTES = 64 * KIB
"""The file starts over beyond that."""


def encode_hint(cluster_id: str, commit: int) -> bytes:
    """One hint."""
    head = _HINT.pack(_TAG, commit)
    return head + _CRC.pack(crc32c(cluster_id.encode() + head))


def newest_hint(data: bytes, cluster_id: str) -> int:
    """The highest commit index of all good hints in `data`, 0 without any."""
    best, seed = 0, cluster_id.encode()
    at = data.find(_TAG)
    while at >= 0:
        head = data[at : at + _HINT.size]
        crc = data[at + _HINT.size : at + HINT_SIZE]
        if len(crc) == _CRC.size and _CRC.unpack(crc)[0] == crc32c(seed + head):
            best = max(best, int(_HINT.unpack(head)[1]))
        at = data.find(_TAG, at + 1)
    return best


class Hints:
    """The file of one node. Blocking calls; errors are `OSError`."""

    def __init__(self, fs: FileSystem, path: str, cluster_id: str) -> None:
        self._fs = fs
        self._path = path
        self._cluster_id = cluster_id
        self._file: File | None = None
        self._size = 0

    def load(self) -> int:
        """The newest hint; 0 when there is none."""
        if not self._fs.exists(self._path):
            return 0
        return newest_hint(self._fs.read_bytes(self._path, limit=MIB), self._cluster_id)

    def note(self, commit: int) -> None:
        """Append a hint; not synced. A short write leaves a bad hint, which does not matter."""
        with _without_room():
            if self._file is None:
                self._file = self._fs.open_append(self._path)
                self._size = self._file.size()
            if self._size > MAX_HINTS_BYTES:
                self._file.truncate(0)
                self._size = 0
            self._size += self._file.append([encode_hint(self._cluster_id, commit)])

    def replace(self, commit: int) -> None:
        """Leave exactly this hint, durably; the old ones when the disk is full."""
        self.close()
        with _without_room():
            write_durably(self._fs, self._path, encode_hint(self._cluster_id, commit))

    def close(self) -> None:
        """Close the file; `note` opens it again."""
        if self._file is not None:
            self._file.close()
            self._file = None


@contextlib.contextmanager
def _without_room() -> Iterator[None]:
    """A hint is not worth a node's end: on a full disk there is none."""
    try:
        yield
    except OSError as error:
        if error.errno not in NO_ROOM:
            raise
