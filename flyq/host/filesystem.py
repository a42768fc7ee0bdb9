"""The file system interface.

Paths are strings. Only `File.pread_cached` and `append`, which copies into the page cache, are called on the event
loop. Other calls may block, and run in worker threads or at startup.

The durability contract, which the simulated file system enforces:
- appends and truncations survive a power failure only after `File.sync`;
- creations, renames and removals survive only after `sync_dir` of the directory;
- after a power failure, a file replaced by rename is the old or the new one, intact as far as it was synced.

Errors are `OSError` with the usual errno. Callers translate them; a failed `sync` is never retried (S3).
"""

from __future__ import annotations

import contextlib
import errno
from collections.abc import Sequence
from typing import NamedTuple, Protocol, TypeAlias

Buffer: TypeAlias = bytes | bytearray | memoryview


class DiskUsage(NamedTuple):
    """Bytes of the filesystem that holds a path."""

    total: int
    free: int


NO_ROOM = frozenset((errno.ENOSPC, errno.EDQUOT))
"""Errors of a disk, or somebody's share of it, that is full: nothing is broken, and a later attempt may succeed."""


class NothingReplaced(OSError):
    """`write_durably` found no room: the old file stands, and nothing is left of the new one."""


class FileTimes(NamedTuple):
    """Milliseconds since 1970; -1 = the system does not tell."""

    created_ms: int
    modified_ms: int


class File(Protocol):
    """An open file. Reads are positional; writes go to the end only."""

    path: str

    def size(self) -> int:
        """Bytes in the file now."""
        ...

    def pread(self, length: int, offset: int) -> bytearray:
        """Up to `length` bytes at `offset`; fewer only at the end of the file. May wait for the disk."""
        ...

    def pread_cached(self, length: int, offset: int) -> bytearray | None:
        """The same, or None when the bytes are not in the page cache (the caller then uses a worker)."""
        ...

    def append(self, buffers: Sequence[Buffer]) -> int:
        """Write the buffers one behind the other at the end with one system call; returns the bytes written,
        which can be fewer than asked (the caller truncates them away, never completes them)."""
        ...

    def truncate(self, size: int) -> None:
        """Cut to `size`."""
        ...

    def sync(self) -> None:
        """Return only when all appended and truncated state is on the disk (fdatasync, or F_FULLFSYNC on macOS)."""
        ...

    def close(self) -> None:
        """Close; idempotent."""
        ...


class MappedFile(Protocol):
    """A read-only map of a file that nobody truncates."""

    def view(self) -> memoryview:
        """The whole file; valid until `close`."""
        ...

    def close(self) -> None:
        """Unmap; idempotent."""
        ...


class DirectoryLock(Protocol):
    """Held until `release` or the end of the process."""

    def release(self) -> None:
        """Give the folder free."""
        ...


class FileSystem(Protocol):
    """Folders and files below any root. `open_append` creates, `open_read` does not."""

    def open_append(self, path: str, *, exclusive: bool = False) -> File:
        """Open for reading and appending, creating an empty file when there is none (`exclusive`: must be none)."""
        ...

    def open_read(self, path: str) -> File:
        """Open for reading; FileNotFoundError when there is none."""
        ...

    def map_read(self, path: str) -> MappedFile:
        """Map for reading."""
        ...

    def read_bytes(self, path: str, *, limit: int = ...) -> bytes:
        """The whole file; OSError(EFBIG) when it is larger than `limit`."""
        ...

    def exists(self, path: str) -> bool:
        """Is there a file or folder?"""
        ...

    def file_size(self, path: str) -> int:
        """Bytes of a file, without opening it."""
        ...

    def file_times(self, path: str) -> FileTimes:
        """When a file was made, and when it was last written."""
        ...

    def list_dir(self, path: str) -> list[str]:
        """Names in a folder, sorted."""
        ...

    def is_dir(self, path: str) -> bool:
        """Is there a folder?"""
        ...

    def make_dirs(self, path: str) -> None:
        """Create a folder and its parents; the new names are made durable. Fine when it exists."""
        ...

    def rename(self, source: str, target: str) -> None:
        """Atomically give a file or folder another name, replacing a file there."""
        ...

    def unlink(self, path: str) -> None:
        """Remove a file; fine when there is none."""
        ...

    def remove_tree(self, path: str) -> None:
        """Remove a folder and all in it; fine when there is none. Not atomic: rename it out of the way first."""
        ...

    def sync_dir(self, path: str) -> None:
        """Make the names in a folder durable."""
        ...

    def sync_all(self, path: str) -> None:
        """Flush everything below the directory `path`. A failed write of file data may go unreported, so records
        are acknowledged only after `File.sync`."""
        ...

    def write_back(self, path: str) -> None:
        """Write out the file system of `path` in one pass, if the platform can, to speed up many `File.sync` calls.

        Success proves nothing: syncfs misses write errors on overlayfs, before Linux 5.8, and when another process
        has already seen them.
        """
        ...

    def reserve(self, path: str, size: int) -> None:
        """Make a file of `size` bytes that take their room on the disk, or lengthen a shorter one to that; what they
        hold does not matter. OSError(ENOSPC) when there is not that much; a part of it may be there then."""
        ...

    def disk_usage(self, path: str) -> DiskUsage:
        """Size and free bytes."""
        ...

    def lock_directory(self, path: str) -> DirectoryLock:
        """Take the folder for this process; `DataFolderLocked` (naming the holder) when another one has it."""
        ...

    def boot_identity(self, path: str) -> str:
        """Changes when page cache may have been lost: kernel boot id and identity of the mount of `path` (B3)."""
        ...


def write_new(fs: FileSystem, path: str, data: Buffer) -> None:
    """Make a file of `data`, in place of one that a crash may have left, and force it to the disk; its name is durable
    after `sync_dir`. After an error a part of it may be there."""
    fs.unlink(path)
    file = fs.open_append(path, exclusive=True)
    try:
        if data and file.append([data]) != len(data):
            raise OSError(errno.ENOSPC, "short write", path)
        file.sync()
    finally:
        file.close()


def write_durably(fs: FileSystem, path: str, data: Buffer) -> None:
    """Replace `path` with `data`: temp file, fsync, rename, fsync of the folder. After a crash it is old or new. The
    temporary file goes when it cannot be written: a disk that is full needs the room. Raises `NothingReplaced` then."""
    temporary = path + ".tmp"
    try:
        write_new(fs, temporary, data)
        fs.rename(temporary, path)
    except OSError as error:
        with contextlib.suppress(OSError):
            fs.unlink(temporary)
        if error.errno in NO_ROOM:
            raise NothingReplaced(error.errno, error.strerror, path) from error
        raise
    fs.sync_dir(path.rpartition("/")[0])
