"""An in-memory directory with one file, for fuzzing file readers without a disk."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from flyq.host.filesystem import Buffer


class MemoryFile:
    """Acts as the filesystem, the file and its memory map, for any path. `data` is None if the file does not exist."""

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
            raise ValueError("cannot map an empty file")
        return self

    def view(self) -> memoryview:
        return memoryview(self.data or b"")

    def boot_identity(self, path: str) -> str:
        return "boot"

    def _no_op(self, *_: object) -> None:
        """File names and durability are ignored."""

    unlink = rename = sync = sync_dir = close = _no_op


def written(write: Callable[[Any], Any]) -> bytes:
    """Return the bytes that `write` stores in a file."""
    file = MemoryFile()
    write(file)
    assert file.data
    return file.data
