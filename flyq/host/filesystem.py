"""The file system interface.

Paths are strings. Only `File.pread_cached` and `File.append` are called on the event loop, because they use just the
page cache. Other calls may block, and run in worker threads or at startup.

The durability contract, which the simulated file system enforces:
- writes and truncations survive a power failure only after the file's `sync`;
- creations, renames and removals survive only after `sync_dir` of the directory;
- after a power failure, a file replaced by rename is either the old or the new one, with all its synced data intact.

Errors are `OSError` with the usual errno and the file's name. Callers translate them; a failed `sync` is never retried
(S3).
"""

from __future__ import annotations

import contextlib
import errno
from collections.abc import Sequence
from typing import NamedTuple, Protocol, TypeAlias

from flyq.host.bulk_writes import BulkWriter

Buffer: TypeAlias = bytes | bytearray | memoryview


class DiskUsage(NamedTuple):
    """The size and free space of a file system, in bytes."""

    total: int
    free: int


DISK_FULL_ERRNOS = frozenset((errno.ENOSPC, errno.EDQUOT))
"""The errors for a full disk or quota. The disk is not faulty, so a later attempt may succeed."""


class NothingReplaced(OSError):
    """`write_durably` found the disk full. The old file is unchanged, and the temporary file was removed."""


class FileTimes(NamedTuple):
    """Milliseconds since the Unix epoch, or -1 if the system does not report the time."""

    created_ms: int
    modified_ms: int


class File(Protocol):
    """An open file. Reads are positional; writes go to the end only."""

    path: str

    def size(self) -> int:
        """Return the current size in bytes."""
        ...

    def pread(self, length: int, offset: int) -> bytearray:
        """Read `length` bytes at `offset`, or fewer at the end of the file. May block on the disk."""
        ...

    def pread_cached(self, length: int, offset: int) -> bytearray | None:
        """Like `pread`, but return None if the bytes are not in the page cache.

        The caller then calls `pread` in a worker thread.
        """
        ...

    def append(self, buffers: Sequence[Buffer]) -> int:
        """Append the buffers with one system call, and return the number of bytes written.

        The write can be short. A partition's log then truncates the partial data instead of writing the rest.
        """
        ...

    def truncate(self, size: int) -> None:
        """Truncate the file to `size` bytes."""
        ...

    def sync(self) -> None:
        """Make all appends and truncations durable (fdatasync, or F_FULLFSYNC on macOS)."""
        ...

    def close(self) -> None:
        """Close; idempotent."""
        ...


class OverwritableFile(Protocol):
    """A file that is written in place. It is closed when its last reference is dropped."""

    def overwrite(self, data: bytes) -> None:
        """Write `data` at the start of the file, without a sync. A power failure can leave old or invalid contents."""
        ...

    def write_at(self, position: int, data: Buffer) -> None:
        """Write all of `data` at `position`, which is at most the file's size. An error may leave a part written.

        Until `sync`, a power failure can keep any of the sectors and lose the others.
        """
        ...

    def truncate(self, size: int) -> None:
        """Truncate the file to `size` bytes."""
        ...

    def sync(self) -> None:
        """Make all writes and truncations durable."""
        ...

    def start_write_back(self, offset: int) -> None:
        """Advise the system to write the data from `offset` on, and to drop what is written from the page cache."""
        ...

    def close(self) -> None:
        """Close; idempotent."""
        ...


class MappedFile(Protocol):
    """A read-only memory map. The file must not be truncated while it is mapped."""

    def view(self) -> memoryview:
        """Return a view of the whole file, valid until `close`."""
        ...

    def close(self) -> None:
        """Unmap; idempotent."""
        ...


class DirectoryLock(Protocol):
    """Held until `release` or the end of the process."""

    def release(self) -> None:
        """Release the lock."""
        ...


class FileSystem(Protocol):
    """Operations on files and directories."""

    def open_append(self, path: str, *, exclusive: bool = False) -> File:
        """Open a file for reading and appending, creating it if needed. With `exclusive`, it must not exist."""
        ...

    def open_overwrite(self, path: str) -> OverwritableFile:
        """Open a file for overwriting, creating it if needed."""
        ...

    def open_read(self, path: str) -> File:
        """Open a file for reading. Raises `FileNotFoundError` if it does not exist."""
        ...

    def map_read(self, path: str) -> MappedFile:
        """Map for reading."""
        ...

    def read_bytes(self, path: str, *, limit: int = ...) -> bytes:
        """Read a whole file. Raises `OSError(EFBIG)` if it is larger than `limit`."""
        ...

    def exists(self, path: str) -> bool:
        """Return whether a file or directory exists at `path`."""
        ...

    def file_size(self, path: str) -> int:
        """Return the size of a file in bytes, without opening it."""
        ...

    def file_times(self, path: str) -> FileTimes:
        """Return the creation and modification times of a file."""
        ...

    def list_dir(self, path: str) -> list[str]:
        """Return the sorted names in a directory."""
        ...

    def is_dir(self, path: str) -> bool:
        """Return whether `path` is a directory."""
        ...

    def make_dirs(self, path: str) -> None:
        """Durably create a directory and its parents, unless they exist."""
        ...

    def rename(self, source: str, target: str) -> None:
        """Atomically rename a file or directory, replacing any file at `target`."""
        ...

    def unlink(self, path: str) -> None:
        """Remove a file, if it exists."""
        ...

    def remove_tree(self, path: str) -> None:
        """Remove a directory and its contents, if it exists. This is not atomic, so rename the directory first."""
        ...

    def sync_dir(self, path: str) -> None:
        """Make the entries of a directory durable."""
        ...

    def sync_all(self, path: str) -> None:
        """Flush everything below the directory `path`.

        This call may not report a failed write of file data, so it cannot replace `File.sync` for making records
        durable.
        """
        ...

    def write_back(self, path: str) -> None:
        """Flush the whole file system that contains `path`, if the platform can, so that later syncs are faster.

        This does not guarantee durability: syncfs misses write errors in three cases: on overlayfs, before Linux 5.8,
        and when another process has already seen the errors.
        """
        ...

    def reserve(self, path: str, size: int) -> None:
        """Create or extend a file so that it occupies `size` bytes of disk space. Its contents are unspecified.

        Raises `OSError(ENOSPC)` if there is not enough space, and may then leave a partial file.
        """
        ...

    def disk_usage(self, path: str) -> DiskUsage:
        """Return the size and free space of the file system that contains `path`."""
        ...

    def lock_directory(self, path: str) -> DirectoryLock:
        """Lock a directory for this process. Raises `DataFolderLocked`, naming the holder, if it is already locked."""
        ...

    def file_identity(self, path: str) -> tuple[int, int, int]:
        """Return the device and inode numbers, and `FileTimes.created_ms`."""
        ...

    def boot_identity(self, path: str) -> str:
        """Return the host's boot id and the mount id of `path`. A change means unsynced data may be lost (B3)."""
        ...


def write_new(fs: FileSystem, path: str, data: Buffer | list[bytes]) -> None:
    """Write and sync a new file, replacing any that a crash left at `path`.

    The caller must call `sync_dir` to make the name durable. An error may leave a partial file. A large file is
    paced (S15). `data` can be a list of its parts.
    """
    fs.unlink(path)
    file = fs.open_append(path, exclusive=True)
    try:
        writer = BulkWriter(file)
        for buffer in data if isinstance(data, list) else (data,):
            writer.write(buffer)
        file.sync()
    finally:
        file.close()


def write_durably(fs: FileSystem, path: str, data: Buffer | list[bytes]) -> None:
    """Atomically and durably replace `path` with `data`. A crash leaves either the old or the new file.

    After a failed write or rename the temporary file is removed, to free its space, and a full disk raises
    `NothingReplaced`.
    """
    temporary = path + ".tmp"
    try:
        write_new(fs, temporary, data)
        fs.rename(temporary, path)
    except OSError as error:
        with contextlib.suppress(OSError):
            fs.unlink(temporary)
        if error.errno in DISK_FULL_ERRNOS:
            raise NothingReplaced(error.errno, error.strerror, path) from error
        raise
    fs.sync_dir(path.rpartition("/")[0])
