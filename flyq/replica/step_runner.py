"""Run the disk operations (steps) of replication in worker threads, in order per partition.

Flushes go to the flusher instead, which batches them. If a log is set aside (moved to `set-aside/` and replaced by an
empty one), a flush that was requested earlier does not apply to the new log.

Reads for followers have their own threads. A read joins its partition's queue only once one of them is free, so that
a write never waits for the reads of other partitions. A partition takes at most one of these threads.

Replicas that are catching up have their own threads for steps and flushes, for the same reason (L17).
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections import deque
from collections.abc import Callable
from concurrent.futures import Executor
from functools import partial
from typing import Any

from flyq.host.bulk_writes import reporting_progress
from flyq.host.concurrency.time_slices import TimeSlices
from flyq.model.errors import LogClosed, StorageFailed, StorageFull
from flyq.model.ids import PartitionId
from flyq.replica.context import REPLICATION_READ_THREADS, ReplicaContext
from flyq.replica.core.steps import (
    MarkDamaged,
    MoveStart,
    ReadAhead,
    ReleaseReserve,
    Reset,
    Roll,
    SetAside,
    Step,
    Sync,
    Truncate,
)
from flyq.replica.steps import perform
from flyq.storage.log.log import Log

_log = logging.getLogger("flyq.replica")

MAX_UNFINISHED_WRITES = 100
"""Limits the steps, other than reads and flushes, that have begun but whose result is not handled yet. Workers that ran
further ahead would evict the files that they had just opened before the event loop appended to them."""
_SPACE_FREEING_STEPS = MoveStart | Roll | Truncate | Reset

StepDone = Callable[[PartitionId, Step, Any], None]


class _WriteQueue:
    """The steps, other than reads and flushes, that share `threads`."""

    def __init__(self, threads: Executor) -> None:
        self.threads = threads
        self.unfinished = 0
        self.waiting: deque[tuple[float, PartitionId, Step]] = deque()
        """The steps beyond `MAX_UNFINISHED_WRITES`, and since when they wait. Each is next in its partition."""


class StepRunner:
    """Runs the disk operations (steps) that replicas request.

    `log_of` returns a partition's current log and is called as each step begins. `done` receives the step's result.
    `is_catching_up` returns whether the local replica is outside the ISR.
    """

    def __init__(
        self,
        context: ReplicaContext,
        log_of: Callable[[PartitionId], Log | None],
        done: StepDone,
        is_catching_up: Callable[[PartitionId], bool] = lambda partition: False,
    ) -> None:
        self._context = context
        self._log_of = log_of
        self._done = done
        self._is_catching_up = is_catching_up
        self._loop = asyncio.get_running_loop()
        self._in_slices = TimeSlices(context.clock.monotonic).run
        """Delivers all results. One may resume a follower's appends, and thousands can arrive together."""
        self._queues: dict[PartitionId, deque[Step]] = {}
        self._reads: dict[PartitionId, deque[Step]] = {}
        """The waiting reads of each partition that has a read thread or is in `_waiting_readers`."""
        self._waiting_readers: deque[PartitionId] = deque()
        self._free_read_threads = REPLICATION_READ_THREADS
        self._writes = _WriteQueue(context.step_threads)
        self._catch_up_writes = _WriteQueue(context.catch_up_step_threads)
        self._flushes: dict[PartitionId, Sync] = {}
        self._queued_at: dict[int, float] = {}
        self._started_at: dict[int, float] = {}
        self._idle_waiters: dict[PartitionId, list[asyncio.Future[None]]] = {}
        self._stopped = False

    def start(self, partition: PartitionId, step: Step) -> None:
        """Run a step after the partition's earlier steps. A `Sync` skips the queue and goes to the flusher."""
        if self._stopped:
            return
        if isinstance(step, Sync):
            self._flush(partition, step)
        elif not isinstance(step, ReadAhead):
            self._enqueue(partition, step)
        elif partition in self._reads:
            self._reads[partition].append(step)
        else:
            self._reads[partition] = deque((step,))
            self._waiting_readers.append(partition)
            self._assign_read_thread()

    def _assign_read_thread(self) -> None:
        if self._free_read_threads and self._waiting_readers and not self._stopped:
            self._free_read_threads -= 1
            partition = self._waiting_readers.popleft()
            self._enqueue(partition, self._reads[partition].popleft())

    def _release_read_thread(self, partition: PartitionId) -> None:
        if self._reads[partition]:
            self._waiting_readers.append(partition)
        else:
            del self._reads[partition]
        self._free_read_threads += 1
        self._assign_read_thread()

    def _enqueue(self, partition: PartitionId, step: Step) -> None:
        queue = self._queues.get(partition)
        if queue is not None:
            queue.append(step)
            return
        self._queues[partition] = deque()
        self._begin(partition, step)

    def oldest_write_age(self) -> float:
        """Return how many seconds the oldest running step or flush has made no progress, or 0."""
        now = self._context.clock.monotonic()
        flushes = [since for flusher in self._context.flushers for since in flusher.running_since()]
        return now - min(list(self._started_at.values()) + flushes, default=now)

    def write_queue_age(self) -> float:
        """Return how many seconds the oldest queued write or flush has been waiting for a thread, or 0."""
        now = self._context.clock.monotonic()
        steps = [writes.waiting[0][0] for writes in (self._writes, self._catch_up_writes) if writes.waiting]
        flushes = [since for flusher in self._context.flushers for since in flusher.queued_since()]
        return now - min([now, *steps, *self._queued_at.values(), *flushes])

    async def idle(self, partition: PartitionId) -> None:
        """Wait until no step of this partition is running or queued."""
        if partition in self._queues:
            future: asyncio.Future[None] = self._loop.create_future()
            self._idle_waiters.setdefault(partition, []).append(future)
            await future

    async def stop(self) -> None:
        """Accept no new steps. Wait for each partition's first step, even if it has not begun, and drop the others."""
        self._stopped = True
        for queue in self._queues.values():
            queue.clear()
        for partition in list(self._queues):
            await self.idle(partition)

    # -- workers ------------------------------------------------------------------------------------------

    def _begin(self, partition: PartitionId, step: Step) -> None:
        now = self._context.clock.monotonic()
        writes = self._catch_up_writes if self._is_catching_up(partition) else self._writes
        if isinstance(step, ReadAhead):
            self._submit(None, now, partition, step)
        elif writes.unfinished < MAX_UNFINISHED_WRITES:
            self._submit(writes, now, partition, step)
        else:
            writes.waiting.append((now, partition, step))

    def _finish_write(self, writes: _WriteQueue) -> None:
        writes.unfinished -= 1
        while writes.waiting and writes.unfinished < MAX_UNFINISHED_WRITES:
            self._submit(writes, *writes.waiting.popleft())

    def _submit(self, writes: _WriteQueue | None, queued_at: float, partition: PartitionId, step: Step) -> None:
        """Pass a step to its threads. `writes` is None for a read."""
        log = self._log_of(partition)
        if log is None:  # the partition was removed while the step was queued
            if writes is None:
                # A direct call could recurse once per waiting read.
                self._loop.call_soon(self._release_read_thread, partition)
            self._start_next(partition)
            return
        if writes is not None:
            writes.unfinished += 1
            self._queued_at[id(log)] = queued_at
        threads = self._context.replication_read_threads if writes is None else writes.threads
        task = self._loop.create_task(self._run_in_thread(threads, log, step))
        task.add_done_callback(partial(self._in_slices, self._on_step_done, writes, partition, step))

    async def _run_in_thread(self, threads: Executor, log: Log, step: Step) -> Any:
        return await self._loop.run_in_executor(threads, self._perform_timed, log, step)

    def _perform_timed(self, log: Log, step: Step) -> Any:
        self._queued_at.pop(id(log), None)

        def restart_timer() -> None:
            self._started_at[id(log)] = self._context.clock.monotonic()

        restart_timer()
        try:
            with reporting_progress(restart_timer):
                return self._perform(log, step)
        finally:
            del self._started_at[id(log)]

    def _perform(self, log: Log, step: Step) -> Any:
        """Run a step in a worker.

        If a truncation, reset, segment roll or advance of the log start offset finds the disk full, release the
        reserved disk space and retry once (S7).
        """
        logs, wall_ms = self._context.logs, self._context.clock.wall_ms()
        result = perform(log, logs, step, wall_ms)
        disk_reserve = self._context.disk_reserve
        if isinstance(step, ReleaseReserve) and disk_reserve is not None:
            with contextlib.suppress(OSError):  # if the disk has failed, the append will report it
                disk_reserve.make_room()
        if (
            isinstance(result, StorageFull)
            and isinstance(step, _SPACE_FREEING_STEPS)
            and disk_reserve is not None
            and disk_reserve.make_room()
        ):
            result = perform(log, logs, step, wall_ms)
        return result

    def _on_step_done(
        self, writes: _WriteQueue | None, partition: PartitionId, step: Step, task: asyncio.Task[Any]
    ) -> None:
        if writes is None:
            self._release_read_thread(partition)
        else:
            self._finish_write(writes)
        error = None if task.cancelled() else task.exception()
        if error is not None:
            self._context.on_fatal(_unexpected_failure(self._name(partition), step, error))
            return
        result = None if task.cancelled() else task.result()
        if isinstance(result, StorageFull):
            self._context.write_refused(result)
        if isinstance(step, MoveStart | Roll) and isinstance(result, int):
            self._context.segments_deleted(result)
        if isinstance(step, MarkDamaged):
            self._context.damaged_replicas += 1
            _log.error("the replica of partition %s is damaged and no longer serves requests", self._name(partition))
        if isinstance(step, Truncate) and step.keep and result is None:
            _log.warning(
                "the records of partition %s from offset %d were set aside", self._name(partition), step.offset
            )
        if isinstance(step, SetAside):
            self.forget_flush(partition)
            _log.warning(
                "the replica of partition %s was set aside and will be replicated again", self._name(partition)
            )
        if not isinstance(result, LogClosed):  # a removed partition needs no result
            self._done(partition, step, result)
        self._start_next(partition)

    def _name(self, partition: PartitionId) -> str:
        log = self._log_of(partition)
        return str(log.identity.topic_partition) if log is not None else f"{partition} (removed)"

    def _start_next(self, partition: PartitionId) -> None:
        queue = self._queues[partition]
        if queue:
            self._begin(partition, queue.popleft())
            return
        del self._queues[partition]
        for future in self._idle_waiters.pop(partition, ()):
            if not future.done():
                future.set_result(None)

    # -- flushes ------------------------------------------------------------------------------------------

    def _flush(self, partition: PartitionId, step: Sync) -> None:
        log = self._log_of(partition)
        if log is None:
            return
        self._flushes[partition] = step
        flushed = partial(self._in_slices, self._flushed, partition, step)
        flusher = self._context.catch_up_flusher if self._is_catching_up(partition) else self._context.flusher
        if (router := self._context.flush_router) is not None:
            # A nearly caught-up replica needs the journal to keep up with the ISR, and adds no flush to it.
            router.submit(log, flushed, flusher)
            return
        try:
            flusher.submit(log, partial(self._context.call_soon, flushed))
        except (StorageFailed, LogClosed):
            self._flushes.pop(partition, None)  # the broker is stopping, and the cause is reported elsewhere

    def _flushed(self, partition: PartitionId, step: Sync, end: int) -> None:
        if self._flushes.get(partition) is step:
            del self._flushes[partition]
            self._done(partition, step, end)

    def forget_flush(self, partition: PartitionId) -> None:
        """Complete the pending flush of a closed log, because the flusher may never report it.

        The result is offset 0, which marks no record as flushed.
        """
        flush = self._flushes.pop(partition, None)
        if flush is not None:
            self._done(partition, flush, 0)


def _unexpected_failure(partition: str, step: Step, error: BaseException) -> StorageFailed:
    failure = StorageFailed(
        f"{type(step).__name__} of partition {partition} failed with {type(error).__name__}: {error}; the state of the"
        " log is unknown"
    )
    failure.__cause__ = error
    return failure
