"""A real filesystem that kills the process at a chosen operation, to test recovery from kill -9 at each step."""

from __future__ import annotations

import os
import signal
from collections.abc import Sequence
from typing import NoReturn

import msgspec

from flyq.host.filesystem import Buffer, File, OverwritableFile
from flyq.host.os_filesystem import OsFileSystem


class Kill(msgspec.Struct, frozen=True):
    """The point at which to die: the `nth` `operation` on a path that ends with `suffix`.

    `operation` is append, write_at, sync, truncate, rename or sync_dir. `when` is "before", "after" or, for a write,
    "half": after half of the bytes are written.
    """

    operation: str
    suffix: str
    nth: int = 1
    when: str = "after"


class KillingFileSystem(OsFileSystem):
    """An `OsFileSystem` that sends SIGKILL to its own process at the point given by `kill`."""

    def __init__(self, kill: Kill) -> None:
        self._kill = kill
        self._count = 0

    def due(self, operation: str, path: str) -> bool:
        """Count the operation if it matches, and return whether it is the one to die at."""
        if operation != self._kill.operation or not path.endswith(self._kill.suffix):
            return False
        self._count += 1
        return self._count == self._kill.nth

    def die_if(self, due: bool, when: str) -> None:
        if due and self._kill.when == when:
            die()

    def open_append(self, path: str, *, exclusive: bool = False) -> File:
        return _KillingFile(self, super().open_append(path, exclusive=exclusive), path)

    def open_overwrite(self, path: str) -> OverwritableFile:
        return _KillingFile(self, super().open_overwrite(path), path)

    def rename(self, source: str, target: str) -> None:
        due = self.due("rename", target)
        self.die_if(due, "before")
        super().rename(source, target)
        self.die_if(due, "after")

    def sync_dir(self, path: str) -> None:
        due = self.due("sync_dir", path)
        self.die_if(due, "before")
        super().sync_dir(path)
        self.die_if(due, "after")


class _KillingFile:
    def __init__(self, fs: KillingFileSystem, file: File, path: str) -> None:
        self._fs, self._file, self.path = fs, file, path

    def size(self) -> int:
        return self._file.size()

    def pread(self, length: int, offset: int) -> bytearray:
        return self._file.pread(length, offset)

    def pread_cached(self, length: int, offset: int) -> bytearray | None:
        return self._file.pread_cached(length, offset)

    def append(self, buffers: Sequence[Buffer]) -> int:
        due = self._fs.due("append", self.path)
        self._fs.die_if(due, "before")
        if due and self._fs._kill.when == "half":
            data = b"".join(buffers)
            self._file.append([data[: len(data) // 2]])
            die()
        written = self._file.append(buffers)
        self._fs.die_if(due, "after")
        return written

    def write_at(self, position: int, data: Buffer) -> None:
        due = self._fs.due("write_at", self.path)
        self._fs.die_if(due, "before")
        if due and self._fs._kill.when == "half":
            self._file.write_at(position, data[: len(data) // 2])
            die()
        self._file.write_at(position, data)
        self._fs.die_if(due, "after")

    def truncate(self, size: int) -> None:
        due = self._fs.due("truncate", self.path)
        self._fs.die_if(due, "before")
        self._file.truncate(size)
        self._fs.die_if(due, "after")

    def sync(self) -> None:
        due = self._fs.due("sync", self.path)
        self._fs.die_if(due, "before")
        self._file.sync()
        self._fs.die_if(due, "after")

    def close(self) -> None:
        self._file.close()


def die() -> NoReturn:
    """Kill this process with SIGKILL, so that no handler runs and no buffer is flushed."""
    os.kill(os.getpid(), signal.SIGKILL)
    raise SystemExit("unreachable")
