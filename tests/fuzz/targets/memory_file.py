"""An in-memory directory with one file, for fuzzing file readers without a disk."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from flyq.host.filesystem import Buffer


class MemoryFile:
    """The filesystem, the file and its map at once, whatever the name; `data` None = there is none."""

    path = "memory"

    def __init__(self, data: bytes | None = None) -> None:
        self.data = data

    def read_bytes(self, path: str, *, limit: int = 0) -> bytes:
        if self.data is None:
            raise FileNotFoundError(path)
        return self.data

    def open_append(self, path: str, *, exclusive: bool = False) -> MemoryFile:
        self.data = b""
        return self

    def append(self, parts: Sequence[Buffer]) -> int:
        self.data = (self.data or b"") + b"".join(parts)
        return sum(map(len, parts))

    def pread(self, length: int, offset: int) -> bytearray:
        return bytearray((self.data or b"")[offset : offset + length])

    def map_read(self, path: str) -> MemoryFile:
        if not self.data:
            raise ValueError("no map of an empty file")
        return self

    def view(self) -> memoryview:
        return memoryview(self.data or b"")

    def boot_identity(self, path: str) -> str:
        return "boot"

    def _nothing(self, *_: object) -> None:
        """Names and durability mean nothing here."""

    unlink = rename = sync = sync_dir = close = _nothing


def written(write: Callable[[Any], Any]) -> bytes:
    """What `write` leaves in a file."""
    file = MemoryFile()
    write(file)
    assert file.data
    return file.data
