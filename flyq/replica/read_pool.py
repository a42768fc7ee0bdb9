"""The threads that read logs for clients. No write waits for them, and one topic can occupy only a part of them."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, TypeVar, TypeVarTuple
from weakref import WeakValueDictionary

from flyq.host.clock import Clock
from flyq.host.concurrency.client_queue import ClientQueue
from flyq.model.errors import LogClosed
from flyq.model.request import Peer

Args = TypeVarTuple("Args")
T = TypeVar("T")

THREADS = 16
SCAN_THREADS = 8
READS_PER_TOPIC = 4
SCANS_PER_TOPIC = 2


class ReadPool:
    """Runs reads in threads that start on demand. Call it on the event loop. For `peer`, see `ClientQueue`."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._pool = ThreadPoolExecutor(THREADS, thread_name_prefix="flyq-read")
        self._scan_pool = ThreadPoolExecutor(SCAN_THREADS, thread_name_prefix="flyq-scan")
        self._read_queues: WeakValueDictionary[str, ClientQueue] = WeakValueDictionary()
        self._scan_queues: WeakValueDictionary[str, ClientQueue] = WeakValueDictionary()
        self._started_at: dict[int, float] = {}
        self._closed = False

    async def read(self, topic: str, job: Callable[[*Args], T], *args: *Args, peer: Peer | None = None) -> T:
        """Run a read of a bounded size, whose duration shows the speed of the disk."""
        queue = self._read_queues.setdefault(topic, ClientQueue("reads of this topic", READS_PER_TOPIC))
        return await self._within(queue, peer, self._pool, partial(self._timed, lambda: job(*args)))

    async def scan(self, topic: str, job: Callable[[*Args], T], *args: *Args, peer: Peer | None = None) -> T:
        """Run a job that decodes records, or that may take long on a healthy disk.

        The job waits for decoding memory in its thread. With `budget.run` it would hold that memory, which produce
        requests also need, while it reads from the disk.
        """
        queue = self._scan_queues.setdefault(topic, ClientQueue("searches of this topic", SCANS_PER_TOPIC))
        return await self._within(queue, peer, self._scan_pool, lambda: job(*args))

    async def _within(
        self, queue: ClientQueue, peer: Peer | None, pool: ThreadPoolExecutor, call: Callable[[], T]
    ) -> T:
        """A started job keeps its slot until it ends, because cancelling the caller frees no thread."""
        await queue.acquire(peer)
        if self._closed:
            queue.release()
            raise LogClosed("the broker is stopping")
        job = asyncio.get_running_loop().run_in_executor(pool, call)
        job.add_done_callback(partial(_release, queue))
        await asyncio.wait((job,))
        return job.result()

    def _timed(self, job: Callable[[], T]) -> T:
        thread = threading.get_ident()
        self._started_at[thread] = self._clock.monotonic()
        try:
            return job()
        finally:
            del self._started_at[thread]

    def oldest_read_age(self) -> float:
        """Return how many seconds the oldest running `read` has been executing, or 0."""
        now = self._clock.monotonic()
        return now - min([now, *self._started_at.values()])

    def close(self) -> None:
        """Wait for the started jobs. All others raise `LogClosed`."""
        self._closed = True
        self._pool.shutdown()
        self._scan_pool.shutdown()


def _release(queue: ClientQueue, job: asyncio.Future[Any]) -> None:
    queue.release()
    if not job.cancelled():
        job.exception()  # keeps asyncio from logging the error of a job whose caller was cancelled
