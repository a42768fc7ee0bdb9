"""The remote store of tiered topics: immutable objects in a shared directory or a bucket.

Names are relative paths with slashes. Every request has a deadline, and none uses the threads of the logs.
"""

from __future__ import annotations

import asyncio
import os
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from typing import Protocol, TypeVar

from flyq.host.filesystem import Buffer
from flyq.host.remote_store.directory_store import DirectoryBackend
from flyq.host.remote_store.transfer_window import SMALL_BYTES, TransferWindow
from flyq.model.errors import UsageError
from flyq.model.inputs.bucket_url import bucket_url

T = TypeVar("T")

DEADLINE_SECONDS = 30.0
"""A large transfer gets longer on a slow link (U13)."""
_SETTING = "storage.remote_url"


class StoreUnavailable(Exception):
    """A request failed or timed out. An upload or removal may still take effect, even much later."""


class Backend(Protocol):
    """The requests of `ObjectStore`, without deadlines. They raise `OSError`."""

    async def put(self, name: str, data: Buffer) -> None: ...

    async def replace(self, name: str, data: Buffer, temporary_name: str) -> None: ...

    async def get(self, name: str, position: int, length: int) -> Buffer: ...

    async def size(self, name: str) -> int: ...

    async def remove(self, name: str) -> None: ...

    def pages(self, prefix: str) -> AsyncIterator[dict[str, int]]: ...

    def close(self) -> None: ...


class _Direction:
    """The uploads or the downloads. They enter their window in order."""

    def __init__(self, deadline_seconds: float) -> None:
        self._window = TransferWindow(deadline_seconds)
        self._queue = asyncio.Lock()
        self._ended = asyncio.Event()

    async def transfer(self, size: int, request: Callable[[float], Awaitable[T]]) -> T:
        """Wait for room, and then call `request` with its time limit."""
        window, now = self._window, asyncio.get_running_loop().time
        async with self._queue:
            while not window.has_room(size):
                self._ended.clear()
                await self._ended.wait()
        transfer = window.start(size, now())
        try:
            result = await request(transfer.seconds)
        except StoreUnavailable:
            window.failed(transfer, now())
            raise
        else:
            window.succeeded(transfer, now())
            return result
        finally:
            window.end(transfer)
            self._ended.set()


class ObjectStore:
    """Requests raise `StoreUnavailable`, and callers decide when to repeat them.

    Attributes:
        failed_requests: Their number for each of "put", "get", "list", "remove" and "marker".
        problems: For each of those whose latest request failed, the reason.
    """

    def __init__(self, url: str, backend: Backend, deadline_seconds: float = DEADLINE_SECONDS) -> None:
        self.url = url
        self._backend = backend
        self._deadline_seconds = deadline_seconds
        self._directions = {"put": _Direction(deadline_seconds), "get": _Direction(deadline_seconds)}
        self.failed_requests: Counter[str] = Counter()
        self.problems: dict[str, str] = {}

    async def put(self, name: str, data: Buffer) -> None:
        """Store an object durably. A failure can leave a part of it, so each attempt needs a new name."""
        await self._request("put", name, lambda: self._backend.put(name, data), len(data))

    async def replace(self, name: str, data: Buffer, temporary_name: str) -> None:
        """Store an object durably and atomically, so that a failure leaves any earlier object of that name.

        A failure can also leave a part of the data as `temporary_name`, which must be in the same directory.
        """
        await self._request("put", name, lambda: self._backend.replace(name, data, temporary_name), len(data))

    async def get(self, name: str, position: int, length: int) -> Buffer:
        """Read `length` bytes, or fewer if the object ends earlier.

        Ask only for bytes that it should have, because some stores answer a longer range with the whole object.
        Raises `FileNotFoundError` if the object is missing, but also if the whole store is (U1).
        """
        return await self._request("get", name, lambda: self._backend.get(name, position, length), length)

    async def size(self, name: str) -> int:
        """Return an object's length. Raises like `get`."""
        return await self._request("get", name, lambda: self._backend.size(name))

    async def remove(self, name: str) -> None:
        """Remove an object, if it exists."""
        await self._request("remove", name, lambda: self._backend.remove(name))

    async def pages(self, prefix: str) -> AsyncIterator[dict[str, int]]:
        """Yield the sizes of the objects directly below `prefix`, which has no final slash, by their full names."""
        pages = self._backend.pages(prefix)
        while (page := await self._request("list", prefix, lambda: anext(pages, None))) is not None:
            yield page

    def close(self) -> None:
        """Release the threads, without waiting for requests."""
        self._backend.close()

    def failure(self, kind: str, reason: str) -> StoreUnavailable:
        """Count a failed request, and return its error."""
        self.failed_requests[kind] += 1
        self.problems[kind] = reason
        return StoreUnavailable(reason)

    async def _request(self, kind: str, name: str, send: Callable[[], Awaitable[T]], size: int = 0) -> T:
        if size < SMALL_BYTES:
            return await self._send(kind, name, send, self._deadline_seconds)
        return await self._directions[kind].transfer(size, partial(self._send, kind, name, send))

    async def _send(self, kind: str, name: str, send: Callable[[], Awaitable[T]], seconds: float) -> T:
        try:
            async with asyncio.timeout(seconds):
                result = await send()
        except OSError as error:
            if kind == "get" and isinstance(error, FileNotFoundError):
                raise
            reason = error.strerror or str(error) or f"no response in {seconds:.4g} s"
            raise self.failure(kind, f"cannot {kind} {self.url}/{name}: {reason}") from None
        self.problems.pop(kind, None)
        return result


def store_url(location: str) -> str:
    """Return the normalized value of `storage.remote_url`. Raises `UsageError`."""
    url = bucket_url(location, _SETTING)
    if url is None and not os.path.isabs(location):
        raise UsageError(f"{_SETTING} must be an absolute path, or start with s3://, gs:// or az://")
    return url or os.path.normpath(location)


def open_store(location: str, deadline_seconds: float = DEADLINE_SECONDS) -> ObjectStore:
    """Return the store at `location`, without accessing it. Raises `UsageError`."""
    url = store_url(location)
    if os.path.isabs(url):
        return ObjectStore(url, DirectoryBackend(url), deadline_seconds)
    try:
        from flyq.host.remote_store.bucket_store import BucketBackend
    except ImportError as error:
        raise UsageError(f"a bucket in {_SETTING} requires obstore: pip install obstore ({error})") from None
    return ObjectStore(url, BucketBackend(url), deadline_seconds)
