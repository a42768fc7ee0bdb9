"""The thread that executes a Raft node's blocking disk operations ("steps") in order (RF1).

Queued appends share one fdatasync. A commit hint (`NoteCommit`) records the commit index without a sync. If several
hints are queued among the appends that share an fdatasync, only the newest is written (RF1b).

On a full disk a step waits for space, which the Raft state machine sees as a stalled writer (RF1c). Only a step that
saves this node's own snapshot (`SaveSnapshot`) is skipped instead. Any error other than a full disk stops the node
without a retry or further writes (RF2).
"""

from __future__ import annotations

import asyncio
import logging
import queue
import threading
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, TypeAlias, TypeVar

from flyq.host.clock import Clock
from flyq.model.errors import FlyqError, StorageFailed, StorageFull
from flyq.model.limits import MAX_JOURNAL_GROUP_BYTES
from flyq.raft.interfaces import FailureCallback
from flyq.raft.machine_types import AppendGroup, NoteCommit, SaveSnapshot, Step, StepDone

_log = logging.getLogger("flyq.raft")
T = TypeVar("T")

DISK_FULL_RETRY_SECONDS = 0.2
DISK_FULL_WARNING_SECONDS = 10.0


class _Call(NamedTuple):
    action: Callable[[], Any]
    done: asyncio.Future[Any]


class _Close(NamedTuple):
    done: asyncio.Future[None]


_Job: TypeAlias = Step | _Call | _Close


class ClusterWriter:
    """Owns the writer thread. Create it on the event loop, where all callbacks except `execute` run.

    Args:
        execute: Performs one step, in the writer thread.
        on_done: Called when a step and all earlier ones are durable, with the step's duration in seconds. The duration
            is None for a commit hint, which is not synced.
        on_full: Called when a step starts to wait for disk space. The next `on_done` means that the wait is over.
    """

    def __init__(
        self,
        execute: Callable[[Step], None],
        on_done: Callable[[StepDone, float | None], None],
        on_failure: FailureCallback,
        on_full: Callable[[], None],
        clock: Clock,
    ) -> None:
        self._execute = execute
        self._on_done = on_done
        self._on_failure = on_failure
        self._on_full = on_full
        self._clock = clock
        self._loop = asyncio.get_running_loop()
        self._queue: queue.SimpleQueue[_Job] = queue.SimpleQueue()
        self._stop_waiting = threading.Event()
        self._failure: FlyqError | None = None
        self._thread = threading.Thread(target=self._run, name="flyq-raft-writer", daemon=True)
        self._thread.start()

    def put(self, steps: Sequence[Step]) -> None:
        """Queue steps, in order."""
        for step in steps:
            self._queue.put(step)

    async def call(self, action: Callable[[], T]) -> T:
        """Run `action` in the writer thread after all queued jobs. Its errors are raised here, as `FlyqError`."""
        future: asyncio.Future[T] = self._loop.create_future()
        self._queue.put(_Call(action, future))
        return await future

    def stop_waiting_for_space(self) -> None:
        """Stop waiting for disk space, so that a shutdown cannot hang.

        From now on, a step that finds the disk full is dropped, along with all later steps until `resume`.
        """
        self._stop_waiting.set()

    def resume(self) -> None:
        """Resume writing after a step was dropped on a full disk. Only steps queued after this call are written."""

        def clear_disk_full_error() -> None:
            if isinstance(self._failure, StorageFull):
                self._failure = None

        self._queue.put(_Call(clear_disk_full_error, self._loop.create_future()))

    async def close(self) -> None:
        """Finish the queued jobs and end the thread. Steps that are waiting for disk space are dropped."""
        self.stop_waiting_for_space()
        future: asyncio.Future[None] = self._loop.create_future()
        self._queue.put(_Close(future))
        await future
        self._thread.join()

    # -- the thread -----------------------------------------------------------------------------------------

    def _run(self) -> None:
        job: _Job | None = None
        while True:
            if job is None:
                job = self._queue.get()
            if isinstance(job, _Close):
                break
            if isinstance(job, _Call):
                self._run_call(job)
                job = None
            elif isinstance(job, AppendGroup):
                job = self._run_group(job)
            else:
                self._run_step(job, StepDone(job.seq, job.generation))
                job = None
        self._call_on_loop(_set_result, job.done, None)

    def _run_group(self, first: AppendGroup) -> _Job | None:
        """Write `first` and the appends queued after it as one group. Return the next job, if one was dequeued."""
        group = first
        hint: NoteCommit | None = None
        next_job: _Job | None = None
        if not self._queue.empty():
            group, hint, next_job = self._merge_queued(first)
        self._run_step(group, StepDone(group.seq, group.generation))
        if hint is not None and self._failure is None:
            self._run_step(hint, None)
        return next_job

    def _merge_queued(self, first: AppendGroup) -> tuple[AppendGroup, NoteCommit | None, _Job | None]:
        """Return `first` with the appends queued after it, the newest hint among them, and the job that ends them."""
        entries, seq = list(first.entries), first.seq
        size = sum(len(entry.command) for entry in entries)
        hint: NoteCommit | None = None
        next_job: _Job | None = None
        while size < MAX_JOURNAL_GROUP_BYTES and not self._queue.empty():
            next_job = self._queue.get()
            # The generation changes when entries are removed from the log; a group must not span that.
            if isinstance(next_job, AppendGroup) and next_job.generation == first.generation:
                entries += next_job.entries
                size += sum(len(entry.command) for entry in next_job.entries)
            elif isinstance(next_job, NoteCommit) and next_job.generation == first.generation:
                hint = next_job
            else:
                break
            seq = max(seq, next_job.seq)  # appends may have overtaken a hint
            next_job = None
        return AppendGroup(seq, first.generation, tuple(entries)), hint, next_job

    def _run_step(self, step: Step, done: StepDone | None) -> None:
        if self._failure is not None:
            return
        started = self._clock.monotonic()
        try:
            if not self._execute_when_space_allows(step):
                return
        except StorageFull:
            done = StepDone(step.seq, step.generation, snapshot_skipped=True)
        except BaseException as error:
            self._fail(error)
            return
        if done is not None:
            elapsed = None if isinstance(step, NoteCommit) else self._clock.monotonic() - started
            self._call_on_loop(self._on_done, done, elapsed)

    def _execute_when_space_allows(self, step: Step) -> bool:
        """Execute a step, retrying while the disk is full. Return False if dropped after `stop_waiting_for_space`.

        A `SaveSnapshot` step is not retried: it raises `StorageFull`, and the node continues without the snapshot.
        """
        warn_at, notified = 0.0, False
        while True:
            try:
                self._execute(step)
            except StorageFull as error:
                if isinstance(step, SaveSnapshot):
                    raise
                if not notified:
                    notified = True
                    self._call_on_loop(self._on_full)
                now = self._clock.monotonic()
                if now >= warn_at and not self._stop_waiting.is_set():
                    _log.warning("Raft is waiting for disk space: %s", error.message)
                    warn_at = now + DISK_FULL_WARNING_SECONDS
                if self._stop_waiting.wait(DISK_FULL_RETRY_SECONDS):
                    self._failure = error  # later steps must not be written either
                    return False
            else:
                return True

    def _run_call(self, call: _Call) -> None:
        try:
            result = call.action()
        except BaseException as error:
            self._call_on_loop(_set_exception, call.done, _as_flyq_error(error))
        else:
            self._call_on_loop(_set_result, call.done, result)

    def _fail(self, error: BaseException) -> None:
        self._failure = _as_flyq_error(error)
        self._call_on_loop(self._on_failure, self._failure)

    def _call_on_loop(self, callback: Callable[..., None], *args: Any) -> None:
        try:
            self._loop.call_soon_threadsafe(callback, *args)
        except RuntimeError:
            return  # the event loop is closed, so nothing is waiting


def _as_flyq_error(error: BaseException) -> FlyqError:
    if isinstance(error, FlyqError):
        return error
    failure = StorageFailed(f"the Raft writer failed with {type(error).__name__}: {error}")
    failure.__cause__ = error
    return failure


def _set_result(future: asyncio.Future[Any], result: Any) -> None:
    if not future.done():
        future.set_result(result)


def _set_exception(future: asyncio.Future[Any], error: FlyqError) -> None:
    if not future.done():
        future.set_exception(error)
