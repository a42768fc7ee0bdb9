"""Implements `worker.run`: a task for each job, which ends by accepting, releasing or dead-lettering it (Q7, Q13)."""

from __future__ import annotations

import asyncio
import inspect
import threading
from collections.abc import Iterable
from concurrent.futures import BrokenExecutor, ThreadPoolExecutor
from typing import Any

from flyq.client import tracing, user_code
from flyq.client.cluster.cluster import Cluster
from flyq.client.events import log
from flyq.client.group.handling import HandlerRun, RunSettings, name_of, position_of
from flyq.client.queue.held_jobs import HeldJob
from flyq.client.queue.job import MAX_DELAY_MS
from flyq.client.queue.session import WorkerSession
from flyq.client.queue.shared_jobs import Call
from flyq.client.records import ConsumerRecord, Handler
from flyq.host.clock import boot_time
from flyq.model.errors import FlyqError, HandlerFailed
from flyq.model.messages.share import ACCEPT, REJECT, RELEASE, RETURN

_SERIES_SECONDS = 0.01
"""A thread takes further jobs for this long, because a round trip to the event loop costs more than a short job."""


class JobRunner(HandlerRun):
    _REFUSES_COMPACTED_DEAD_LETTERS = True

    def __init__(
        self, cluster: Cluster, session: WorkerSession, handler: Handler[Any, Any], settings: RunSettings
    ) -> None:
        super().__init__(cluster, session.shared.group, handler, settings)
        self._session = session
        self._shared = session.shared
        self._jobs = session.shared.jobs
        self._starting = 0
        self._plain_handler = handler
        self._deserializing = threading.Lock()  # a deserializer need not be thread-safe
        # An application's own kind of pool may rely on one `submit` for each job.
        is_plain_pool = type(settings.executor).__module__.startswith(("concurrent.", "flyq.sync."))
        self._runs_series = (
            isinstance(settings.executor, ThreadPoolExecutor) and is_plain_pool and tracing.active() is None
        )

    # -- lifecycle -------------------------------------------------------------------------------------------

    def _begin_run(self) -> None:
        self._shared.on_change, self._shared.on_overdue = self._dispatch, self._on_overdue

    async def _poll_loop(self) -> None:
        await self._dead_letters.check()
        # A job in the queue of a smaller pool would wait there while other workers are idle.
        concurrency = self._settings.concurrency
        concurrency = min(concurrency, getattr(self._settings.executor, "_max_workers", concurrency))
        self._jobs.resume(concurrency, self._settings.retry.attempts)
        self._dispatch()
        await self._stopping.wait()

    def _running_records(self) -> Iterable[ConsumerRecord]:
        return [job.record for job in self._jobs.running()]

    def _on_lost_output(self, error: FlyqError) -> None:
        self._runs_series = False  # the thread must not accept its job before the loop learns of this
        super()._on_lost_output(error)

    def _stop_without_committing(self, error: FlyqError) -> None:
        if not self._ended.is_set():
            self._error = self._error or error
            self._abort()

    async def _end_run(self) -> None:
        for job in self._jobs.running():
            self._jobs.finish(job, RETURN)
        await self._session.drain()
        await self._dead_letters.aclose()

    # -- jobs ------------------------------------------------------------------------------------------------

    def _dispatch(self) -> None:
        shared = self._shared
        if shared.error is not None:
            self._error, shared.error = self._error or shared.error, None
            self._stopping.set()
        if self._stopping.is_set():
            self._jobs.pause()
        startable = self._jobs.startable()
        while self._starting < startable:
            self._starting += 1
            self._spawn(self._work())

    async def _work(self) -> None:
        # The job is taken only now, so that it can still be returned while an earlier handler blocks the loop.
        self._starting -= 1
        job = None if self._stopping.is_set() else self._jobs.take()
        if job is None:
            return
        try:
            if self._jobs.is_exhausted(job):
                message = f"{job.count - 1} deliveries did not finish the job; it may kill or block its process"
                await self._on_failure(job, job.count - 1, HandlerFailed(message))
            else:
                await self._attempt(job)
        finally:
            self._jobs.free_handler()
            self._dispatch()

    async def _attempt(self, job: HeldJob) -> None:
        call, executor = self._jobs.begin_call(job), self._settings.executor
        try:
            try:
                if self._runs_series:
                    await user_code.call(user_code.call_in, executor, self._call_series, call)
                elif not await user_code.call(self._spans.wrap(self._handler, job.count), job.record):
                    self._warn_not_async()
            finally:
                # A handler may swallow its cancellation, so its return proves nothing after a timeout or an abort.
                counts = self._jobs.end_call(call) and not self._aborting
                job = call.job
        except BaseException as error:
            if counts and isinstance(error, Exception) and not isinstance(error, user_code.ExecutorFailed):
                await self._on_failure(job, job.count, error)
            elif counts:
                self._on_crash(job, error)
            if isinstance(error, asyncio.CancelledError | GeneratorExit | KeyboardInterrupt | SystemExit):
                raise
        else:
            if counts:
                self._jobs.finish(job, ACCEPT)

    def _call_series(self, call: Call) -> Any:
        """Handle jobs in a thread. Return or raise the outcome of the last, which `_attempt` concludes."""
        deadline, deserializer = boot_time() + _SERIES_SECONDS, self._settings.deserializer
        while True:
            record = call.job.record
            if deserializer is not None:
                with self._deserializing:
                    record = deserializer.deserialize(record)
            result = self._call_in_thread(self._plain_handler, record)
            if inspect.iscoroutine(result) or boot_time() >= deadline or not self._runs_series:
                return result
            if self._stopping.is_set() or not self._jobs.accept_and_take(call):
                return None

    def _on_crash(self, job: HeldJob, error: BaseException) -> None:
        """Stop the run. If the job may be the cause it uses an attempt, or it would stop workers forever."""
        blameless = isinstance(error, user_code.ExecutorFailed | KeyboardInterrupt | asyncio.CancelledError)
        if not blameless or isinstance(error.__cause__, BrokenExecutor):
            self._jobs.forget(job)
        else:
            self._jobs.finish(job, RETURN)
        self._stop_with_failure(job.record, error, "the job stays in the queue")

    async def _on_failure(self, job: HeldJob, attempt: int, error: Exception) -> None:
        record = job.record
        try:
            delay = self._retry_delay(record, attempt, error)
            if delay is not None:
                self._jobs.finish(job, RELEASE, min(round(delay * 1000), MAX_DELAY_MS))
            elif job.is_lost:  # the next delivery decides
                log.warning("%s failed after its lock had ended", name_of(record), exc_info=error)
                self._jobs.finish(job, RETURN)
            elif self._settings.dead_letter_topic is None:
                self._cluster.events.emit(
                    "record_dropped",
                    f"{name_of(record)} failed {attempt} times and was dropped: {error!r}",
                    exception=error, attempts=attempt, **position_of(record),
                )  # fmt: skip
                self._jobs.finish(job, REJECT)
            else:
                self._jobs.restart_timeout(job)
                with self._spans.after_failure(record):
                    await self._dead_letters.send(record, attempt, error)
                self._jobs.finish(job, ACCEPT)
        except Exception as failure:
            self._stop_with_failure(record, failure, "the job stays in the queue")
            self._jobs.finish(job, RETURN)

    def _on_overdue(self, job: HeldJob) -> None:
        if self._aborting or (call := self._jobs.end_overdue_call(job)) is None:
            return
        message = "the handler exceeded job_timeout_ms"
        if self._settings.executor is None:
            call.task.cancel()
        else:
            message += "; it cannot be cancelled, and counts towards concurrency until it returns"
        self._spawn(self._on_failure(job, job.count, TimeoutError(message)))
