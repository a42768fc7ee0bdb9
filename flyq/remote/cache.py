"""Downloads and keeps parts of remote objects within a memory limit (U10, U11). It runs on the event loop.

Room is reserved before a download starts, and until its result has been read. Otherwise, with more readers than fit,
each download would evict another before its reader returned.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Hashable
from typing import Any, Generic, TypeVar

from flyq.host.concurrency.tasks import report_failure
from flyq.model.errors import FlyqError, NotAvailable

T = TypeVar("T")

HOLD_SECONDS = 2.0
"""How long an unread result cannot be evicted."""
IDLE_SECONDS = 30.0
"""An entry that is not requested for this long is dropped, unless it is unread."""
UNREAD_IDLE_FACTOR = 20
"""An unread result stays this many times as long if nothing needs its room, because its reader may be slow."""
RETRY_SECONDS = 1.0
"""The pause before a failed download is repeated, and how long a queued one keeps its place without a reader."""
WAIT_SECONDS = 3.0
"""The longest `Download.wait`. It is short, because the request may also be for other partitions."""
MAX_RUNNING = 64
_TICK_SECONDS = 0.25


class Download(Generic[T]):
    """A part of an object that is queued, being downloaded, cached or failed.

    Attributes:
        value: The result, once it has arrived.
        error: The latest failure. A retriable one remains while the download is repeated.
        pending: Whether it is queued or running.
        awaited_until: While `is_awaited`, the time at which that ends.
        waiters: Called and removed when `pending` or `is_awaited` ends. The callbacks must not use the cache.
    """

    __slots__ = (
        "_cache", "asked_at", "awaited_until", "ended_at", "error", "key", "load", "pending", "size", "value",
        "waiters",
    )  # fmt: skip

    def __init__(self, cache: DownloadCache[T], key: Hashable, size: int, load: Callable[[], Awaitable[T]]) -> None:
        self._cache, self.key, self.size, self.load = cache, key, size, load
        self.value: T | None = None
        self.error: FlyqError | None = None
        self.pending = False
        self.waiters: dict[Hashable, Callable[[], object]] = {}
        self.asked_at = self.ended_at = self.awaited_until = 0.0

    @property
    def is_awaited(self) -> bool:
        """Whether a fetch waits for it although it has other records (U10)."""
        return self.pending and self.error is None and self.awaited_until > 0

    def follow(self, earlier: Download[Any]) -> None:
        """Become awaited if a reader that lacked `earlier` at the same offset has returned too late to use it."""
        if earlier is self or earlier.pending or earlier.error is not None or self.error is not None:
            return
        is_late = earlier.awaited_until > 0 or self.asked_at >= earlier.ended_at + HOLD_SECONDS
        if is_late and not self.awaited_until and self._cache.stalled_seconds() < WAIT_SECONDS:
            self.awaited_until = self.asked_at + WAIT_SECONDS

    def wake(self) -> None:
        waiters, self.waiters = self.waiters, {}
        for wake in waiters.values():
            wake()

    async def wait(self) -> None:
        """Return when the caller should read again. Raises the download's error, or `NotAvailable` if it is slow."""
        if self.pending:
            ended = asyncio.Event()
            self.waiters[ended] = ended.set
            try:
                async with asyncio.timeout(WAIT_SECONDS - self._cache.stalled_seconds()):
                    await ended.wait()
            except TimeoutError:
                self.asked_at = asyncio.get_running_loop().time()
                raise NotAvailable("the remote store has not responded yet; retry") from None
            finally:
                self.waiters.pop(ended, None)
        if self.error is not None:
            raise self.error.with_traceback(None)


class DownloadCache(Generic[T]):
    """`size` counts the running downloads and the cached results, and exceeds `limit` only if there is just one."""

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self.size = 0
        self._all: dict[Hashable, Download[T]] = {}
        self._queued: OrderedDict[Download[T], None] = OrderedDict()
        self._running: dict[Download[T], asyncio.Task[None]] = {}
        # A cached result is in one of these four, each oldest first.
        self._held: dict[Download[T], None] = {}
        self._unread: dict[Download[T], None] = {}
        self._idle: dict[Download[T], None] = {}
        self._read: dict[Download[T], None] = {}
        self._ahead: set[Download[T]] = set()
        """What was read ahead, and is not requested yet."""
        self._progress_at = 0.0
        self._timer: asyncio.TimerHandle | None = None

    def get(self, key: Hashable, size: int, load: Callable[[], Awaitable[T]]) -> Download[T]:
        """Return the download of `key`, and queue it if necessary. `load` raises `FlyqError`."""
        download = self._find(key, size, load)
        self._ahead.discard(download)
        if download.value is None and not download.pending:
            if download.error is not None and download.asked_at < download.ended_at + RETRY_SECONDS:
                return download
            if download.error is not None and not download.error.retriable:
                download.error = None
            download.pending = True
            self._queued[download] = None
            self._start_queued()
        return download

    def read_ahead(self, key: Hashable, size: int, load: Callable[[], Awaitable[T]]) -> Download[T] | None:
        """Like `get`, but return None instead of queueing, or of filling more than half of the cache this way."""
        if key in self._all:
            return self._find(key, size, load)
        if self._queued or len(self._running) >= MAX_RUNNING:
            return None
        # Unread results are not evicted for this: their readers would download them again.
        reserved = self._ahead.union(self._running, self._held)
        if sum(it.size for it in reserved) + size > self.limit // 2:
            return None
        if not self._make_room(size, self._read, self._idle):
            return None
        self._ahead.add(download := self._find(key, size, load))
        self._start(download)
        return download

    def release(self, key: Hashable) -> bool:
        """Allow the eviction of a result that has been read. Return whether it was still cached."""
        download = self._all.get(key)
        if download is None or download.value is None:
            return False
        self._unlist(download)
        self._read[download] = None
        self._start_queued()
        return True

    def stalled_seconds(self) -> float:
        """Return for how long downloads have been running without any of them ending."""
        return asyncio.get_running_loop().time() - self._progress_at if self._running else 0.0

    def close(self) -> None:
        """Cancel all downloads."""
        self._queued.clear()
        for task in self._running.values():
            task.cancel()
        if self._timer is not None:
            self._timer.cancel()

    def _find(self, key: Hashable, size: int, load: Callable[[], Awaitable[T]]) -> Download[T]:
        loop = asyncio.get_running_loop()
        if (download := self._all.get(key)) is None:
            download = self._all[key] = Download(self, key, size, load)
            self._timer = self._timer or loop.call_later(_TICK_SECONDS, self._tick)
        download.asked_at = loop.time()
        return download

    def _start_queued(self) -> None:
        while self._queued and len(self._running) < MAX_RUNNING:
            download = next(iter(self._queued))
            if download.waiters or asyncio.get_running_loop().time() < download.asked_at + RETRY_SECONDS:
                if not self._make_room(download.size, self._read, self._idle, self._unread):
                    return
                self._start(download)
            else:
                download.pending = False
                del self._all[download.key]
            del self._queued[download]

    def _make_room(self, size: int, *evictable: dict[Download[T], None]) -> bool:
        for results in evictable:
            while results and self.size + size > self.limit:
                self._drop(next(iter(results)))
        return not self.size or self.size + size <= self.limit

    def _start(self, download: Download[T]) -> None:
        loop = asyncio.get_running_loop()
        if not self._running:
            self._progress_at = loop.time()
        self.size += download.size
        download.pending = True
        self._running[download] = asyncio.Task(self._run(download), loop=loop)  # `create_task` may start it eagerly

    async def _run(self, download: Download[T]) -> None:
        try:
            download.value, download.error = await download.load(), None
            self._held[download] = None
        except Exception as error:
            if not isinstance(error, FlyqError):
                report_failure("flyq-remote-download", error)
            download.error = error if isinstance(error, FlyqError) else NotAvailable(f"a download failed: {error!r}")
            self.size -= download.size
            self._ahead.discard(download)
        del self._running[download]
        download.pending = False
        download.ended_at = self._progress_at = asyncio.get_running_loop().time()
        download.wake()
        self._start_queued()

    def _unlist(self, download: Download[T]) -> None:
        self._ahead.discard(download)
        for results in (self._held, self._unread, self._idle, self._read):
            results.pop(download, None)

    def _drop(self, download: Download[T]) -> None:
        del self._all[download.key]
        self._unlist(download)
        if download.value is not None:
            self.size -= download.size
            download.value = None  # a fetch may still refer to the download

    def _tick(self) -> None:
        loop = asyncio.get_running_loop()
        now = loop.time()
        for download in [it for it in self._held if now >= it.ended_at + HOLD_SECONDS]:
            self._unread[download] = self._held.pop(download)
        for download in list(self._all.values()):
            if not download.pending:
                self._expire(download, now - max(download.asked_at, download.ended_at))
            elif download.is_awaited and now >= download.awaited_until:
                download.awaited_until = 0.0
                download.wake()
        self._start_queued()
        self._timer = loop.call_later(_TICK_SECONDS, self._tick) if self._all else None

    def _expire(self, download: Download[T], idle_seconds: float) -> None:
        if idle_seconds < IDLE_SECONDS:
            return
        if download.value is None or download in self._read or idle_seconds >= IDLE_SECONDS * UNREAD_IDLE_FACTOR:
            self._drop(download)
        elif download not in self._idle:
            self._unlist(download)
            self._idle[download] = None
