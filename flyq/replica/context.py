"""Resources shared by all partitions of a broker."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, ParamSpec, Protocol, TypeVar

from flyq.host.clock import Clock
from flyq.host.filesystem import FileSystem
from flyq.model.disk_space import shortfall
from flyq.model.errors import FlyqError, StorageFull
from flyq.model.ids import PartitionId
from flyq.remote.reader import RemoteReader
from flyq.replica.read_pool import ReadPool
from flyq.storage.datadir.disk_reserve import DiskReserve
from flyq.storage.flusher import Flusher
from flyq.storage.journal.router import FlushRouter
from flyq.storage.manager import LogManager

P = ParamSpec("P")
T = TypeVar("T")

_log = logging.getLogger("flyq.replica")

REPLICATION_READ_THREADS = 4
MAINTENANCE_THREADS = 4


class TieredWrites(Protocol):
    """Implemented by `flyq.replica.tiering.driver.Tiering`."""

    async def raise_start(self, partition_id: PartitionId, offset: int) -> int: ...

    async def wait_for_uploads(self, partition_id: PartitionId) -> None: ...


class ReplicaContext:
    """Worker threads, flusher, clock, disk reserve and fatal error handling.

    The disk reserve is space that is kept back so that metadata writes and deletions still work on a full disk.
    `catch_up_flusher` is for the replicas outside the ISR (L17). A standalone broker has none. `remote` is None
    without `storage.remote_url`.
    """

    def __init__(
        self,
        logs: LogManager,
        flusher: Flusher,
        clock: Clock,
        on_fatal: Callable[[FlyqError], None],
        journal_bytes: int = 0,
        *,
        disk_reserve: DiskReserve | None,
        remote: RemoteReader | None,
        workers: int = 4,
        catch_up_flusher: Flusher | None = None,
    ) -> None:
        self.logs = logs
        self.flusher = flusher
        self.catch_up_flusher = catch_up_flusher or flusher
        self.flushers = [flusher] if catch_up_flusher is None else [flusher, catch_up_flusher]
        self.clock = clock
        self.deleted_segments = 0
        self.damaged_replicas = 0
        """Metric: replicas found damaged, at startup or later."""
        self.swept_transactions = 0
        """Metric: transactions that a new leader aborted because the metadata did not show their outcome (T11)."""
        self.disk_reserve = disk_reserve
        self.maintenance_requested = asyncio.Event()
        """Set to start the next housekeeping run immediately."""
        self.remote = remote
        # `RunningBroker` assigns these two, because both are built from the partitions, which need this context.
        self.before_retention: Callable[[PartitionId, int], Awaitable[Callable[[], None]]] | None = None
        """Awaited with the new log start offset before retention deletes records. Its result is called if it does."""
        self.tiering: TieredWrites | None = None
        """None only while the broker starts. Requests must use `require_tiering`."""
        self._on_fatal = on_fatal
        self.failed = False
        """Whether a fatal error has occurred. If so, nothing more is acknowledged or sent (S3)."""
        self._loop = asyncio.get_running_loop()
        self._pool = ThreadPoolExecutor(max_workers=workers, thread_name_prefix="flyq-log")
        self._maintenance_threads = ThreadPoolExecutor(MAINTENANCE_THREADS, thread_name_prefix="flyq-maintain")
        self.step_threads = ThreadPoolExecutor(workers, thread_name_prefix="flyq-step")
        """For the disk operations that appends wait for, such as segment rolls."""
        self.catch_up_step_threads = ThreadPoolExecutor(workers, thread_name_prefix="flyq-catch-up")
        self.replication_read_threads = ThreadPoolExecutor(REPLICATION_READ_THREADS, thread_name_prefix="flyq-push")
        self.reads = ReadPool(clock)
        self.flush_router: FlushRouter | None = None
        """None if the append journal is turned off."""
        if journal_bytes:
            self.flush_router = FlushRouter(
                flusher, logs.journal, journal_bytes, clock, self._loop.call_soon, lambda *call: self.call_soon(*call)
            )

    def require_tiering(self) -> TieredWrites:
        """Return `tiering`. Raises `RuntimeError` if it has not been assigned."""
        if self.tiering is None:
            raise RuntimeError("ReplicaContext.tiering has not been assigned")
        return self.tiering

    async def run(self, job: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Apply a metadata change to the disk in a worker. Reads for clients must use `reads`."""
        return await self._run_in(self._pool, lambda: job(*args, **kwargs))

    async def run_maintenance(self, job: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Do the housekeeping of one log in a worker that no metadata change needs."""
        return await self._run_in(self._maintenance_threads, lambda: job(*args, **kwargs))

    async def _run_in(self, pool: ThreadPoolExecutor, job: Callable[[], T]) -> T:
        try:
            return await self._loop.run_in_executor(pool, job)
        except StorageFull as error:
            self.write_refused(error)
            raise

    @property
    def disk_full(self) -> str:
        """Why appends are rejected for lack of space; empty if they are accepted."""
        return self.disk_reserve.message() if self.disk_reserve is not None and self.disk_reserve.full else ""

    @property
    def disk_low(self) -> bool:
        """Whether space is so short that deleted records must be removed without delay (S7)."""
        return self.disk_reserve is not None and (self.disk_reserve.full or self.disk_reserve.low)

    async def measure_shortfall(self) -> int:
        """Measure the free space. Return how many bytes must be freed, which is positive only if the disk is low."""
        needed = 0
        if self.disk_reserve is not None:
            with contextlib.suppress(OSError):
                usage = await self.run(self.disk_reserve.refresh)
                needed = shortfall(usage.free, usage.total)
        return max(needed, 1) if self.disk_low else 0

    async def recheck_disk(self) -> str:
        """Like `disk_full`, but measure the free space again if the disk was last seen full."""
        if self.disk_reserve is not None and self.disk_reserve.full:
            with contextlib.suppress(OSError):
                await self.run(self.disk_reserve.refresh)
        return self.disk_full

    def admit(self, size: int) -> bool:
        """Whether `size` bytes of records may be appended (S7)."""
        return self.disk_reserve is None or self.disk_reserve.admit(size)

    def write_refused(self, error: StorageFull) -> None:
        """Record that a write found the disk full, which blocks all appends until space is free (L2)."""
        if self.disk_reserve is not None:
            self.disk_reserve.write_refused(error.message)

    async def run_freeing(self, job: Callable[[], T], run: Callable[[Callable[[], T]], Awaitable[T]]) -> T:
        """Execute a job that frees disk space, by passing it to the given `run` function.

        If the job finds the disk full, release the disk reserve and retry once (S7).
        """
        try:
            return await run(job)
        except StorageFull:
            if self.disk_reserve is None:
                raise
            self.disk_reserve.jobs_using_reserve += 1  # keeps the reserve from being allocated again during the job
            try:
                if not await self.run(self.disk_reserve.make_room):
                    raise
                return await run(job)
            finally:
                self.disk_reserve.jobs_using_reserve -= 1

    def call_soon(self, function: Callable[..., Any], *args: Any) -> None:
        """Schedule `function` on the event loop from any thread. Do nothing if the loop is closed."""
        try:
            self._loop.call_soon_threadsafe(function, *args)
        except RuntimeError:
            _log.debug("the event loop is closed; dropping %s", function)

    def on_fatal(self, error: FlyqError) -> None:
        """Stop the broker with this error, unless an earlier error has already stopped it (S3)."""
        if not self.failed:
            self.failed = True
            self._on_fatal(error)

    def segments_deleted(self, count: int) -> None:
        """Count segments deleted by retention or by request, for metrics, and have a low disk unlink them at once."""
        self.deleted_segments += count
        if count and self.disk_low:  # a leader that measured the same shortfall again would evict more (U6)
            self.maintenance_requested.set()

    def close(self) -> None:
        """Wait for running jobs and accept no new ones."""
        steps = self.step_threads, self.catch_up_step_threads, self.replication_read_threads
        for pool in (self._pool, self._maintenance_threads, *steps):
            pool.shutdown()
        self.reads.close()


def create_context(
    fs: FileSystem,
    logs: LogManager,
    clock: Clock,
    on_fatal: Callable[[FlyqError], None],
    *,
    disk_reserve: DiskReserve | None,
    remote: RemoteReader | None,
    flush_threads: int = 2,
    journal_bytes: int = 0,
    on_sync: Callable[[float], None] | None = None,
    has_peers: bool = False,
) -> ReplicaContext:
    """Return a context with new flushers. `on_sync` is called on the event loop with the seconds of each flush."""

    def make_flusher() -> Flusher:
        return Flusher(
            fs,
            logs.data_dir,
            flush_threads,
            lambda error: context.call_soon(context.on_fatal, error),
            clock=clock,
            on_sync=None if on_sync is None else lambda seconds: context.call_soon(on_sync, seconds),
        )

    flusher, catch_up = make_flusher(), make_flusher() if has_peers else None
    context = ReplicaContext(
        logs,
        flusher,
        clock,
        on_fatal,
        journal_bytes,
        disk_reserve=disk_reserve,
        remote=remote,
        catch_up_flusher=catch_up,
    )
    return context
