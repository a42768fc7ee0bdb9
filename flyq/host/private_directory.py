"""A flat directory of files that only their owner can read. Symbolic links in it are never followed."""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import stat
from collections.abc import Generator, Iterator
from itertools import islice

from flyq.host.filesystem import Buffer
from flyq.host.os_filesystem import OsFile, OsFileSystem
from flyq.host.ownership import open_file


class PrivateDirectory:
    """Accesses files by their name within the directory. The methods block and may raise `OSError`."""

    def __init__(self, path: str) -> None:
        self.path = os.path.abspath(path)
        self._fs = OsFileSystem()

    def path_of(self, name: str) -> str:
        return os.path.join(self.path, name)

    def create(self) -> None:
        """Create the directory, unless it exists."""
        self._fs.make_dirs(self.path, 0o700)

    def names(self) -> list[str]:
        return self._fs.list_dir(self.path) if self._fs.exists(self.path) else []

    def tree(self, directory: str, limit: int | None = None) -> dict[str, int]:
        """Return the sizes of up to `limit` files in or below a subdirectory, by relative path. "" is the directory."""
        with contextlib.closing(self._walk(directory)) as files:
            return dict(islice(files, limit))

    def _walk(self, directory: str) -> Generator[tuple[str, int], None, None]:
        with contextlib.suppress(FileNotFoundError), os.scandir(self.path_of(directory)) as entries:
            for entry in entries:
                name = os.path.join(directory, entry.name)
                if not entry.is_dir(follow_symlinks=False):
                    with contextlib.suppress(FileNotFoundError):
                        yield name, entry.stat(follow_symlinks=False).st_size
                elif entry.name != "lost+found":
                    yield from self._walk(name)

    @contextlib.contextmanager
    def lock(self, name: str, *, exclusive: bool) -> Iterator[None]:
        """Lock a file, or raise `BlockingIOError`. A shared lock writes nothing, so it works on read-only media."""
        if not exclusive and not os.path.lexists(self.path_of(name)):
            yield
            return
        flags = os.O_RDWR | os.O_CREAT if exclusive else os.O_RDONLY
        fd = open_file(self.path_of(name), flags | os.O_NOFOLLOW | os.O_NONBLOCK, 0o600)
        try:
            fcntl.flock(fd, (fcntl.LOCK_EX if exclusive else fcntl.LOCK_SH) | fcntl.LOCK_NB)
            yield
        finally:
            os.close(fd)

    def size(self, name: str) -> int:
        """Return the size of a regular file."""
        status = os.lstat(self.path_of(name))
        if not stat.S_ISREG(status.st_mode):
            raise OSError(errno.EINVAL, "Not a regular file", self.path_of(name))
        return status.st_size

    def read(self, name: str, length: int, position: int = 0) -> bytearray:
        """Read `length` bytes, or fewer at the end of the file."""
        with contextlib.closing(OsFile(self.path_of(name), os.O_RDONLY | os.O_NOFOLLOW)) as file:
            return file.pread(length, position)

    def open_new(self, name: str) -> OsFile:
        return OsFile(self.path_of(name), os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_EXCL, 0o600)

    def replace(self, name: str, data: bytes) -> None:
        """Write a file atomically and durably.

        The directory is also synced before the rename, so that a crash cannot keep this file but lose files that were
        created before it.
        """
        temporary = f"{name}.tmp"
        self.remove(temporary)
        with contextlib.closing(self.open_new(temporary)) as file:
            append_all(file, data)
            file.sync()
        self.sync()
        self._fs.rename(self.path_of(temporary), self.path_of(name))
        self.sync()

    def sync(self) -> None:
        self._fs.sync_dir(self.path)

    def remove(self, name: str) -> None:
        self._fs.unlink(self.path_of(name))


def append_all(file: OsFile, data: Buffer) -> None:
    """Append all of `data`. After a short write, writing the rest raises the underlying error, such as ENOSPC."""
    start, rest = file.size(), memoryview(data)
    while rest:
        rest = rest[file.append([rest]) :]
    file.start_write_back(start)
