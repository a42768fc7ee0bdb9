"""The objects of a remote store in S3, Google Cloud Storage or Azure, through obstore."""

from __future__ import annotations

import asyncio
import contextlib
import errno
from collections.abc import AsyncIterator, Iterator
from typing import TYPE_CHECKING

import obstore
from obstore.exceptions import BaseError
from obstore.store import from_url

from flyq.host.filesystem import Buffer
from flyq.host.store_errors import is_transient, panic_summary, summary

if TYPE_CHECKING:
    from obstore.store import ObjectStore

_PAGE_NAMES = 1000


class BucketBackend:
    """Implements `Backend`. The provider's environment variables give the endpoint and the credentials."""

    def __init__(self, url: str) -> None:
        self._url = url
        self._store: ObjectStore | None = None
        self._connecting = asyncio.Lock()

    async def _connected(self) -> ObjectStore:
        """Create the client at the first request, so that wrong credentials are an outage, and not a failed start."""
        if self._store is None:
            async with self._connecting:
                if self._store is None:  # in a thread, because it reads the system's certificates
                    self._store = await asyncio.to_thread(from_url, self._url, retry_config={"max_retries": 2})
        return self._store

    async def put(self, name: str, data: Buffer) -> None:
        # A killed multipart upload would leave parts that no listing shows.
        with _translated_errors():
            await obstore.put_async(await self._connected(), name, data, use_multipart=False)

    async def get(self, name: str, position: int, length: int) -> Buffer:
        with _translated_errors():
            store = await self._connected()
            try:
                return memoryview(await obstore.get_range_async(store, name, start=position, length=length))
            except BaseError as error:
                # Stores refuse a range that starts at or after the end, with various errors.
                if is_transient(error) or (await obstore.head_async(store, name))["size"] > position:
                    raise
                return b""

    async def remove(self, name: str) -> None:
        with contextlib.suppress(FileNotFoundError), _translated_errors():
            await obstore.delete_async(await self._connected(), name)

    async def pages(self, prefix: str) -> AsyncIterator[list[str]]:
        with _translated_errors():
            stream = obstore.list(await self._connected(), prefix, chunk_size=_PAGE_NAMES)
            async for page in stream:
                yield [meta["path"] for meta in page if meta["path"].rpartition("/")[0] == prefix]

    def close(self) -> None:
        self._store = None


@contextlib.contextmanager
def _translated_errors() -> Iterator[None]:
    try:
        yield
    except FileNotFoundError as error:
        raise FileNotFoundError(errno.ENOENT, summary(error)) from None
    except Exception as error:  # obstore also raises built-in errors, and a panic in a task as another class
        raise OSError(summary(error)) from None
    except BaseException as error:
        if (reason := panic_summary(error)) is None:
            raise
        raise OSError(reason) from None
