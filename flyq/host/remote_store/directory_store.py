"""The objects of a remote store as files in a shared directory.

The root is never created, because it is missing when its file system is not mounted (U1).
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator, Callable
from concurrent.futures import Future
from typing import TypeVar

from flyq.host.concurrency.daemon_executor import DaemonExecutor
from flyq.host.filesystem import Buffer, write_new
from flyq.host.os_filesystem import OsFileSystem
from flyq.host.ownership import make_directory

T = TypeVar("T")

_THREADS = 16
_PAGE_NAMES = 1000


class DirectoryBackend:
    """Implements `Backend`. Its threads are daemons, because a call to a network file system may never return."""

    def __init__(self, root: str) -> None:
        self._root = root
        self._fs = OsFileSystem()
        self._executor = DaemonExecutor(_THREADS, "flyq-remote")
        self._free_threads = asyncio.Semaphore(_THREADS)

    async def put(self, name: str, data: Buffer) -> None:
        await self._run(self._put, name, data)

    async def replace(self, name: str, data: Buffer, temporary_name: str) -> None:
        await self._run(self._replace, name, data, temporary_name)

    async def get(self, name: str, position: int, length: int) -> Buffer:
        return await self._run(self._get, name, position, length)

    async def size(self, name: str) -> int:
        return await self._run(os.path.getsize, f"{self._root}/{name}")

    async def remove(self, name: str) -> None:
        await self._run(self._remove, name)

    async def pages(self, prefix: str) -> AsyncIterator[dict[str, int]]:
        names = await self._run(self._list, prefix)
        for start in range(0, len(names), _PAGE_NAMES):  # on a network file system, each size can cost a request
            yield await self._run(self._sizes, names[start : start + _PAGE_NAMES])

    def close(self) -> None:
        self._executor.shutdown()

    async def _run(self, call: Callable[..., T], *args: object) -> T:
        """Wait for a thread here, so that requests which have timed out do not pile up in the executor's queue."""
        loop = asyncio.get_running_loop()

        def release(_: Future[T]) -> None:
            with contextlib.suppress(RuntimeError):  # the loop is closed
                loop.call_soon_threadsafe(self._free_threads.release)

        await self._free_threads.acquire()
        future = self._executor.submit(call, *args)
        future.add_done_callback(release)
        return await asyncio.wrap_future(future)

    def _directories(self, name: str) -> list[str]:
        """Return the directories that contain `name`, from the root down."""
        parts = name.split("/")[:-1]
        return [os.path.join(self._root, *parts[:depth]) for depth in range(len(parts) + 1)]

    def _put(self, name: str, data: Buffer) -> None:
        directories = self._directories(name)
        for directory in directories[1:]:
            with contextlib.suppress(FileExistsError):
                make_directory(directory, 0o750)
        try:
            write_new(self._fs, f"{self._root}/{name}", data)
        except OSError:
            with contextlib.suppress(OSError):  # otherwise the attempts would take all the space that is freed
                self._fs.unlink(f"{self._root}/{name}")
            raise
        for directory in directories:  # the process that created one may not have synced it yet
            self._fs.sync_dir(directory)

    def _replace(self, name: str, data: Buffer, temporary_name: str) -> None:
        self._put(temporary_name, data)
        try:
            self._fs.rename(f"{self._root}/{temporary_name}", f"{self._root}/{name}")
        except OSError:
            self._fs.unlink(f"{self._root}/{temporary_name}")
            raise
        self._fs.sync_dir(self._directories(name)[-1])

    def _get(self, name: str, position: int, length: int) -> Buffer:
        with contextlib.closing(self._fs.open_read(f"{self._root}/{name}")) as file:
            return file.pread(length, position)

    def _remove(self, name: str) -> None:
        self._fs.unlink(f"{self._root}/{name}")
        os.stat(self._root)
        with contextlib.suppress(OSError):  # a directory is not empty
            for directory in reversed(self._directories(name)[1:]):
                os.rmdir(directory)

    def _list(self, prefix: str) -> list[str]:
        try:
            with os.scandir(f"{self._root}/{prefix}") as entries:
                return [f"{prefix}/{entry.name}" for entry in entries if entry.is_file()]
        except FileNotFoundError:
            os.stat(self._root)
            return []

    def _sizes(self, names: list[str]) -> dict[str, int]:
        sizes = {}
        for name in names:
            with contextlib.suppress(FileNotFoundError):  # it was removed after the listing
                sizes[name] = os.path.getsize(f"{self._root}/{name}")
        return sizes
