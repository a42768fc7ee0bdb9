"""The objects of a remote store in S3, Google Cloud Storage or Azure, through obstore."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
from collections.abc import AsyncIterator, Iterator
from typing import TYPE_CHECKING, Any

import obstore
from obstore.exceptions import BaseError
from obstore.store import from_url

from flyq.host.filesystem import Buffer
from flyq.host.remote_store.store_errors import is_transient, panic_summary, summary

if TYPE_CHECKING:
    from obstore.store import ObjectStore

_PAGE_NAMES = 1000
_VARIABLE_PREFIXES = {"s3": "AWS_", "gs": "GOOGLE_", "az": "AZURE_"}
_CLIENT_OPTIONS = (
    "allow_http", "allow_invalid_certificates", "connect_timeout", "default_content_type", "http1_only",
    "http2_keep_alive_interval", "http2_keep_alive_timeout", "http2_keep_alive_while_idle", "http2_max_frame_size",
    "http2_only", "pool_idle_timeout", "pool_max_idle_per_host", "proxy_ca_certificate", "proxy_excludes", "proxy_url",
    "randomize_addresses", "read_timeout", "timeout", "user_agent",
)  # fmt: skip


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
                    self._store = await asyncio.to_thread(_connect, self._url)
        return self._store

    async def put(self, name: str, data: Buffer) -> None:
        # A killed multipart upload would leave parts that no listing shows.
        with _translated_errors():
            await obstore.put_async(await self._connected(), name, data, use_multipart=False)

    async def replace(self, name: str, data: Buffer, temporary_name: str) -> None:
        await self.put(name, data)  # which is atomic in a bucket

    async def get(self, name: str, position: int, length: int) -> Buffer:
        with _translated_errors():
            store = await self._connected()
            try:
                return memoryview(await obstore.get_range_async(store, name, start=position, length=length))
            except BaseError as error:
                # For a range beyond the end, stores give various errors, or the whole object, which obstore refuses.
                size = None if is_transient(error) else await _size_if_known(store, name)
                if size is None or size >= position + length:
                    raise
        return await self.get(name, position, size - position) if size > position else b""

    async def size(self, name: str) -> int:
        with _translated_errors():
            return (await obstore.head_async(await self._connected(), name))["size"]

    async def remove(self, name: str) -> None:
        with contextlib.suppress(FileNotFoundError), _translated_errors():
            await obstore.delete_async(await self._connected(), name)

    async def pages(self, prefix: str) -> AsyncIterator[dict[str, int]]:
        with _translated_errors():
            stream = obstore.list(await self._connected(), prefix, chunk_size=_PAGE_NAMES)
            async for page in stream:
                yield {meta["path"]: meta["size"] for meta in page if meta["path"].rpartition("/")[0] == prefix}

    def close(self) -> None:
        self._store = None


def _connect(url: str) -> ObjectStore:
    """Lift obstore's time limit of 30 s, because the caller's deadlines follow the link's rate (U13).

    With any client option, obstore ignores those in the environment, and Google's default for `allow_http`.
    """
    scheme = url.partition(":")[0]
    options: Any = {"timeout": "1h", "allow_http": scheme == "gs"}
    for key in _CLIENT_OPTIONS:
        if (value := os.environ.get(_VARIABLE_PREFIXES[scheme] + key.upper())) is not None:
            options[key] = value
    return from_url(url, client_options=options, retry_config={"max_retries": 2})


async def _size_if_known(store: ObjectStore, name: str) -> int | None:
    """Return None if the store refuses, because a response to HEAD has no body that could give the reason."""
    try:
        return (await obstore.head_async(store, name))["size"]
    except BaseError:
        return None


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
