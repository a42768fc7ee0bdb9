"""The file operations that backups need, and their implementation for a local directory. All I/O is blocking."""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager
from typing import NamedTuple, Protocol, TypeVar

from flyq.host.filesystem import Buffer
from flyq.host.os_filesystem import OsFile
from flyq.host.private_directory import PrivateDirectory, append_all
from flyq.model.limits import MIB

T = TypeVar("T")

LOCK = "backup.lock"
MAX_REQUESTS = 32
"""How many requests an operation on many files keeps in flight."""


class Entry(NamedTuple):
    """A listed file. `etag` changes with its contents, and is empty if the storage has no such value."""

    size: int
    etag: str = ""


class NewFile(Protocol):
    """A file that is being written."""

    def append(self, data: Buffer) -> None:
        """Append all of `data`, which the caller must not change afterwards."""

    def finish(self) -> None:
        """Make the file durable, and close it."""

    def close(self) -> None:
        """Close the file, which may be incomplete; idempotent."""


class Storage(Protocol):
    """A flat directory. Methods raise `FileNotFoundError` for a missing file, another `OSError`, or `FlyqError`."""

    path: str
    file_bytes: int
    """The size at which a backup starts the next data file."""
    has_lock: bool
    """Whether a writer excludes all other commands. If not, only `replace_if_unchanged` orders the writers."""

    def path_of(self, name: str) -> str: ...

    def create(self) -> None:
        """Create the directory if necessary."""

    def access(self, *, write: bool) -> AbstractContextManager[None]:
        """Prepare for reading or writing. Raises `BlockingIOError` if another command holds the lock."""

    def listing(self) -> dict[str, int]:
        """Return the size of every entry, or -1 for one that is not a file. Never returns a partial result."""

    def split_listing(self, boundaries: Sequence[str]) -> dict[str, int]:
        """Like `listing`, but may request the ranges between these sorted names concurrently."""

    def entries(self, after: str, last: str) -> dict[str, Entry]:
        """List only the names above `after`, up to and including `last`."""

    def tree(self, directory: str, limit: int | None = None) -> dict[str, int]:
        """Return the sizes of up to `limit` files at any depth below `directory`, which can be empty."""

    def size(self, name: str) -> int: ...

    def read(self, name: str, length: int, position: int = 0) -> Buffer:
        """Read `length` bytes, or fewer at the end of the file."""

    def read_versioned(self, name: str, limit: int) -> tuple[bytes, object]:
        """Return at most `limit` bytes of a file, and its version for `replace_if_unchanged`."""

    def new_file(self, name: str) -> NewFile: ...

    def replace(self, name: str, data: bytes) -> str | None:
        """Write a file atomically and durably. Return its `Entry.etag`, if it has one."""

    def replace_if_unchanged(self, name: str, data: bytes, version: object) -> None:
        """Like `replace`, but do nothing unless the file has this version. None means that it must not exist."""

    def remove_all(self, names: Iterable[str]) -> None:
        """Remove files durably, in any order. None is removed after the call has ended. Missing ones are ignored."""

    def stop_retrying(self) -> None:
        """Let requests in all threads fail without further attempts, because the command is ending."""


def request_each(storage: Storage, items: Iterable[T], request: Callable[[T], None], limit: int = MAX_REQUESTS) -> None:
    """Call `request` for `limit` items at a time. After an error, wait for the running calls and raise it."""
    remaining = deque(items)

    def work() -> None:
        try:
            while True:
                try:
                    item = remaining.popleft()
                except IndexError:
                    return
                request(item)
        finally:
            remaining.clear()

    with ThreadPoolExecutor(limit) as workers:
        try:
            for worker in [workers.submit(work) for _ in range(min(len(remaining), limit))]:
                worker.result()
        except (KeyboardInterrupt, SystemExit):
            storage.stop_retrying()
            raise
        finally:
            remaining.clear()


class LocalStorage(PrivateDirectory):
    """A local directory. The kernel releases its lock when the holder exits, and never earlier."""

    file_bytes = 64 * MIB
    has_lock = True

    def access(self, *, write: bool) -> AbstractContextManager[None]:
        return self.lock(LOCK, exclusive=write)

    def listing(self) -> dict[str, int]:
        return self._sizes(self.names())

    def split_listing(self, boundaries: Sequence[str]) -> dict[str, int]:
        return self.listing()

    def entries(self, after: str, last: str) -> dict[str, Entry]:
        sizes = self._sizes(name for name in self.names() if after < name <= last)
        return {name: Entry(size) for name, size in sizes.items()}

    def _sizes(self, names: Iterable[str]) -> dict[str, int]:
        sizes = dict.fromkeys(names, -1)
        for name in sizes:
            with contextlib.suppress(OSError):
                sizes[name] = self.size(name)
        return sizes

    def read(self, name: str, length: int, position: int = 0) -> bytearray:
        # `size` also refuses a named pipe, which would block when opened.
        return super().read(name, min(length, self.size(name)), position)

    def read_versioned(self, name: str, limit: int) -> tuple[bytes, object]:
        return bytes(self.read(name, limit)), None

    def new_file(self, name: str) -> NewFile:
        return _LocalFile(self.open_new(name))

    def replace_if_unchanged(self, name: str, data: bytes, version: object) -> None:
        self.replace(name, data)  # the lock has excluded other writers

    def remove_all(self, names: Iterable[str]) -> None:
        self.sync()  # if the last backup was killed, its manifest may not be durable yet; flush it before deleting
        for name in names:
            self.remove(name)
        self.sync()

    def stop_retrying(self) -> None:
        """Do nothing: local operations are never repeated."""


class _LocalFile:
    def __init__(self, file: OsFile) -> None:
        self._file = file

    def append(self, data: Buffer) -> None:
        append_all(self._file, data)

    def finish(self) -> None:
        with contextlib.closing(self._file):
            self._file.sync()

    def close(self) -> None:
        self._file.close()
