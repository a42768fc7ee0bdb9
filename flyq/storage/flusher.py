"""Group commit: threads that fsync logs off the event loop (S2).

Requests submitted during a log's fsync share its next fsync, so no request waits for more than two fsyncs of its log.
When many logs are dirty, the whole file system is first written back with syncfs. Each log is still synced, because
only an fsync of the file reliably reports its write errors.
A failed sync is never retried (S3): the flusher stops and reports the failure once.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable
from typing import Protocol, TypeVar

from flyq.host.clock import Clock
from flyq.host.filesystem import FileSystem
from flyq.model.errors import LogClosed, StorageFailed

A = TypeVar("A")
T = TypeVar("T")

WRITE_BACK_THRESHOLD = 24
"""With at least this many dirty logs, a syncfs before their fsyncs saves time: 36 ms instead of 88 ms for 500 logs
on ext4. The drawback is that other programs' dirty data is written too."""

FlushCallback = Callable[[int], None]


class Flushable(Protocol):
    """The flusher's interface to a log."""

    def sync(self) -> int:
        """Make earlier appends durable and return the flushed end offset. Raises `LogClosed` or `StorageFailed`."""
        ...


class _Request:
    """A log that is waiting for a sync, and the callbacks to run afterwards."""

    __slots__ = ("callbacks", "log", "submitted_at")

    def __init__(self, log: Flushable, submitted_at: float) -> None:
        self.log = log
        self.submitted_at = submitted_at
        self.callbacks: list[FlushCallback] = []


class Flusher:
    """A pool of threads that sync logs.

    `on_sync` receives the duration of each sync in seconds, and `on_failure` the first error. All callbacks,
    including those passed to `submit`, run in a flusher thread, so they must be fast and must not raise.

    Invariant: a log is in `_waiting` at most once, and at most one thread syncs it at a time.
    """

    def __init__(
        self,
        fs: FileSystem,
        data_dir: str,
        threads: int,
        on_failure: Callable[[StorageFailed], None],
        *,
        clock: Clock | None = None,
        on_sync: Callable[[float], None] | None = None,
    ) -> None:
        self._fs = fs
        self._data_dir = data_dir
        self._on_failure = on_failure
        self._clock = clock
        self._on_sync = on_sync
        self._lock = threading.RLock()
        self._idle: list[threading.Condition] = []
        """The condition on which each idle thread waits, in the order in which they became idle."""
        self._waiting: dict[int, _Request] = {}
        self._queued_log_ids: deque[int] = deque()
        # These requests have been through a syncfs, and each still needs the fsync of its own log.
        self._written_back: deque[_Request] = deque()
        self._running: set[int] = set()
        self._start_times: dict[int, float] = {}
        self._closing = False
        self._failure: StorageFailed | None = None
        self._threads = [
            threading.Thread(target=self._work, name=f"flyq-flush-{i}", daemon=True) for i in range(max(1, threads))
        ]
        for thread in self._threads:
            thread.start()

    def submit(self, log: Flushable, callback: FlushCallback) -> None:
        """Call `callback(end_offset)` once the current contents of `log` are durable. Does not block on the disk.

        If the log is closed or a sync fails, `callback` is never called: the code that closes the log, or `on_failure`,
        must notify the waiters. Raises `StorageFailed` after a failure and `LogClosed` after `close`.
        """
        key = id(log)
        with self._lock:
            if self._failure is not None:
                raise self._failure
            if self._closing:
                raise LogClosed("the flusher is closed: the broker is stopping")
            request = self._waiting.get(key)
            if request is None:
                request = self._waiting[key] = _Request(log, 0.0 if self._clock is None else self._clock.monotonic())
                if key not in self._running:
                    self._queued_log_ids.append(key)
                    self._wake(1)
            request.callbacks.append(callback)

    @property
    def failure(self) -> StorageFailed | None:
        """The error that permanently stopped the flusher, if any."""
        return self._failure

    def running_since(self) -> list[float]:
        """Return the start time of each sync in progress."""
        return list(self._start_times.values())

    def queued_since(self) -> list[float]:
        """Return when the first request of each queue was submitted. These requests are waiting for a thread."""
        with self._lock:
            first = [self._written_back[0]] if self._written_back else []
            if self._queued_log_ids:
                first.append(self._waiting[self._queued_log_ids[0]])
        return [request.submitted_at for request in first]

    def close(self) -> None:
        """Finish the submitted requests, then stop the threads. Idempotent."""
        with self._lock:
            self._closing = True
            self._wake(len(self._threads))
        for thread in self._threads:
            if thread is not threading.current_thread():
                thread.join()

    def _work(self) -> None:
        wakeup = threading.Condition(self._lock)
        while requests := self._take_requests(wakeup):
            try:
                if len(requests) == 1:
                    self._sync(requests[0])
                else:
                    self._write_back(requests)
            except Exception as error:  # after any error, the data cannot be assumed durable
                self._fail(error)
            if len(requests) == 1:
                self._release(requests[0])

    def _take_requests(self, wakeup: threading.Condition) -> list[_Request]:
        """Wait for work and return one request, or all queued requests if there are many. `[]` stops the thread."""
        with self._lock:
            while self._failure is None:
                if self._written_back:
                    return [self._written_back.popleft()]
                if len(self._queued_log_ids) >= WRITE_BACK_THRESHOLD:
                    return [self._take_queued() for _ in range(len(self._queued_log_ids))]
                if self._queued_log_ids:
                    return [self._take_queued()]
                if self._closing and not self._running:
                    return []
                self._idle.append(wakeup)
                wakeup.wait()
        return []

    def _take_queued(self) -> _Request:
        key = self._queued_log_ids.popleft()
        self._running.add(key)
        return self._waiting.pop(key)

    def _wake(self, count: int) -> None:
        """Wake up to `count` idle threads. The caller holds the lock.

        The thread that worked last is woken first. That costs less CPU time than waking the threads in turn, as one
        shared condition would.
        """
        for _ in range(min(count, len(self._idle))):
            self._idle.pop().notify()

    def _sync(self, request: _Request) -> None:
        end = self._timed(_sync_unless_closed, request.log)
        if end is not None:
            for callback in request.callbacks:
                callback(end)

    def _write_back(self, requests: list[_Request]) -> None:
        self._timed(self._fs.write_back, self._data_dir)
        with self._lock:  # spread the per-log syncs over all threads
            self._written_back.extend(requests)
            self._wake(len(self._threads))

    def _timed(self, operation: Callable[[A], T], argument: A) -> T:
        """Run a disk operation, list it in `running_since` meanwhile, and report its duration."""
        if self._clock is None:
            return operation(argument)
        thread = threading.get_ident()
        started = self._start_times[thread] = self._clock.monotonic()
        try:
            result = operation(argument)
        finally:
            del self._start_times[thread]
        if self._on_sync is not None:
            self._on_sync(self._clock.monotonic() - started)
        return result

    def _release(self, request: _Request) -> None:
        """Mark a log's sync as finished, and queue the log again if more requests arrived during the sync.

        This thread takes the next request itself, so it wakes only enough threads for the rest, to avoid contention.
        """
        with self._lock:
            key = id(request.log)
            self._running.discard(key)
            if key in self._waiting:
                self._queued_log_ids.append(key)
            if self._closing:
                self._wake(len(self._threads))
            elif len(self._queued_log_ids) > 1:
                self._wake(len(self._queued_log_ids) - 1)

    def _fail(self, error: Exception) -> None:
        """Stop all flushing and report the first error. A failed sync is never retried (S3)."""
        failure = (
            error
            if isinstance(error, StorageFailed)
            else StorageFailed(f"a sync under {self._data_dir} failed: {error}; unflushed data may be lost")
        )
        with self._lock:
            first = self._failure is None
            if first:
                self._failure = failure
            self._waiting.clear()
            self._queued_log_ids.clear()
            self._wake(len(self._threads))
        if first:
            self._on_failure(failure)


def _sync_unless_closed(log: Flushable) -> int | None:
    try:
        return log.sync()
    except LogClosed:  # for example, the log was deleted; this is not a disk failure
        return None
