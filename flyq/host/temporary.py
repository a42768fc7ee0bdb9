"""Temporary directories that are removed after use."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager

from flyq.host.filesystem import File, OverwritableFile
from flyq.host.os_filesystem import OsFile, OsFileSystem


@contextmanager
def temporary_directory(prefix: str) -> Iterator[str]:
    """Create an empty directory named with `prefix`, and remove it and its contents at the end of the block."""
    with tempfile.TemporaryDirectory(prefix=prefix, ignore_cleanup_errors=True) as directory:
        yield directory


class _UnflushedFile(OsFile):
    def sync(self) -> None:
        pass


class UnflushedFileSystem(OsFileSystem):
    """A file system that skips fsync. Only for temporary directories, whose data need not survive a power failure."""

    def open_append(self, path: str, *, exclusive: bool = False) -> File:
        return _UnflushedFile(path, os.O_RDWR | os.O_APPEND | os.O_CREAT | (os.O_EXCL if exclusive else 0))

    def open_overwrite(self, path: str) -> OverwritableFile:
        return _UnflushedFile(path, os.O_WRONLY | os.O_CREAT)

    def sync_dir(self, path: str) -> None:
        pass

    def sync_all(self, path: str) -> None:
        pass

    def write_back(self, path: str) -> None:
        pass
