"""The worker API: `run` with a handler, or iteration over jobs."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable
from concurrent.futures import Executor
from contextlib import nullcontext, suppress
from datetime import timedelta
from types import TracebackType
from typing import Any, Generic, Literal

from flyq.client.arguments import checked
from flyq.client.closing import start_closing, wait_until_closed
from flyq.client.cluster.cluster import Cluster
from flyq.client.events import log
from flyq.client.group.membership.heartbeats import Heartbeats
from flyq.client.handlers.call import name_of, position_of
from flyq.client.handlers.run import report_abandoned
from flyq.client.handlers.settings import RunSettings, TimeLimit
from flyq.client.periodic.schedule import Schedule, by_topic
from flyq.client.periodic.scheduler import Scheduler
from flyq.client.producer.producer import Producer
from flyq.client.queue.job import Job
from flyq.client.queue.locked_jobs import LockedJob
from flyq.client.queue.runner import JobRunner
from flyq.client.queue.session import WorkerSession
from flyq.client.queue.shared import Shared
from flyq.client.records import Handler, ProducingHandler
from flyq.client.retry import Retry
from flyq.client.serialization import RecordDeserializer
from flyq.client.settings import ConsumerSettings, GroupSettings
from flyq.model.errors import (
    ClientClosed,
    DeliveryFailed,
    FlyqError,
    InvalidRecordState,
    RequestTimedOut,
    UnknownTopic,
    UsageError,
)
from flyq.model.limits import MAX_SUBSCRIBED_TOPICS
from flyq.model.messages.share import ABANDON, RELEASE, RETURN
from flyq.records.type_variables import K, V

_OVERDUE = "the job was not acknowledged within job_timeout_ms, so it will be delivered again"
_RESUME_SECONDS = 1.0
"""Most workers close after their run, so the schedules do not resume at once."""
_UNACKNOWLEDGED_JOBS = 1_500
"""A loop that takes this many jobs before its first acknowledgement is about to reach the default lock limit."""
_UNACKNOWLEDGED = (
    "the loop has taken %d jobs and acknowledged none; call accept(), release() or reject() for each, or deliveries "
    "stop at share.partition.max.record.locks and the jobs run again"
)


class Worker(Generic[K, V]):
    """A member of a share group. Create it with `client.worker(...)` and use it in `async with`.

    Each record is a job that one worker at a time holds. Delivery is at least once, in no particular order.
    """

    def __init__(
        self,
        cluster: Cluster,
        heartbeats: Heartbeats,
        topics: tuple[str, ...],
        group: GroupSettings,
        job_timeout_ms: int,
        settings: ConsumerSettings,
        deserializer: RecordDeserializer | None,
        schedules: Iterable[Schedule] = (),
        wait_for_topics: bool = False,
    ) -> None:
        if not 1 <= len(topics) <= MAX_SUBSCRIBED_TOPICS:
            raise UsageError(f"a worker needs 1 to {MAX_SUBSCRIBED_TOPICS} topics, not {len(topics)}")
        if not job_timeout_ms > 0:
            raise UsageError(f"job_timeout_ms must be positive, not {job_timeout_ms!r}")
        self._cluster = cluster
        self._topics = topics
        self._time_limit = TimeLimit(job_timeout_ms / 1000, "job_timeout_ms")
        self._deserializer = deserializer
        self._shared = Shared(group.group_id, job_timeout_ms / 1000, cluster.events)
        self._shared.waits_for_topics = wait_for_topics
        self._jobs = self._shared.jobs
        self._session = WorkerSession(cluster, heartbeats, self._shared, topics, settings)
        self._schedulers = [Scheduler(cluster, heartbeats, *each) for each in by_topic(schedules).items()]
        self._scheduling: list[asyncio.Task[None]] = []
        self._cancelled_scheduling: list[asyncio.Task[None]] = []
        self._runner: JobRunner | None = None
        self._is_started = False
        self._closing: asyncio.Task[None] | None = None
        self._changed = asyncio.Event()
        self._readers = 0
        self._warn_if_unacknowledged = True
        self._confirmations: set[asyncio.Future[FlyqError | None]] = set()

    # -- lifecycle -------------------------------------------------------------------------------------------

    async def __aenter__(self) -> Worker[K, V]:
        await self.start()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        # A job that ends the block with an exception uses an attempt, so that the application can give up on it.
        await self._close(RELEASE if kind is not None and issubclass(kind, Exception) else RETURN)

    async def start(self) -> None:
        """Join the group and start the schedules, unless already started. Only `run` and iteration fetch jobs.

        Raises:
            UnknownTopic: A topic does not exist, and `wait_for_topics` is not set.
            WrongGroupType: `group_id` belongs to a consumer group.
            NotAuthorized: The user may not read the group or a topic, or create the schedules' topic and group.
        """
        for topic in self._topics:
            with suppress(UnknownTopic) if self._shared.waits_for_topics else nullcontext():
                await self._cluster.topic(topic)
        self._check_open()
        if not self._is_started:
            self._is_started = True
            try:
                await self._session.join()
                for scheduler in self._schedulers:
                    await scheduler.check_access()
            except BaseException:
                await self.aclose()
                raise
            if self._closing is None:
                self._scheduling = [scheduler.start() for scheduler in self._schedulers]

    async def aclose(self) -> None:
        """Stop any `run`, return the unfinished jobs, wait up to `close_timeout_ms` for confirmation, and leave.

        In a handler of that `run`, this only begins closing, and `run` returns once the worker is closed.
        """
        await self._close(RETURN)

    @property
    def is_closed(self) -> bool:
        """Whether the worker is closed or closing."""
        return self._closing is not None

    @property
    def _has_ended(self) -> bool:
        return self._closing is not None and self._closing.done()

    async def _close(self, action: int) -> None:
        self._cluster.check_loop()
        if self._closing is None:
            self._closing = self._cluster.own(start_closing(self._shut_down(action), "flyq-worker-close"))
            self._changed.set()
        await wait_until_closed(self._closing, [self._runner], cluster=self._cluster)

    def _stop_schedules(self) -> None:
        """Cancel each task only once, so that it can leave its election."""
        for task in self._scheduling:
            task.cancel()
        self._cancelled_scheduling = [task for task in self._cancelled_scheduling + self._scheduling if not task.done()]
        self._scheduling = []

    async def _shut_down(self, action: int) -> None:
        self._stop_schedules()
        try:
            if self._runner is not None:
                await self._runner.stop(None)
                return
            self._jobs.stop_reading()
            unfinished = self._jobs.running()
            if action == RELEASE and len(unfinished) > 1:
                action = ABANDON  # any of them may be the cause, so they must be able to become suspects (Q6)
            for job in unfinished:
                self._jobs.finish(job, action)
            if unfinished:
                report_abandoned(self._cluster.events, [job.record for job in unfinished])
            await self._session.drain()
        finally:
            for confirmation in self._confirmations:
                _resolve(confirmation, ClientClosed("the worker closed before the outcome was confirmed"))
            await self._session.leave()
            if self._cancelled_scheduling:
                await asyncio.wait(self._cancelled_scheduling)

    def _check_open(self) -> None:
        if self._closing is not None:
            raise ClientClosed("the worker is closed")
        self._cluster.check_open()

    def _check_idle(self) -> None:
        self._check_open()
        if not self._is_started:
            raise UsageError("the worker is not started; use it in `async with`, or await start()")
        if self._runner is not None:
            raise UsageError("run() is already active on this worker")

    def pause(self) -> None:
        """Start no further job until `resume` is called, in `run` or in iteration.

        Running jobs finish, and prefetched ones return to the queue without using an attempt. Schedules continue.
        """
        self._jobs.set_paused(True)

    def resume(self) -> None:
        """Take jobs again after `pause`."""
        self._jobs.set_paused(False)

    @property
    def is_paused(self) -> bool:
        """Whether `pause` is in effect."""
        return self._jobs.is_paused

    def stats(self) -> dict[str, int]:
        """Count this worker's jobs.

        Returns:
            The jobs that are `prefetched`, `running` or `unconfirmed` now, and the confirmed totals `accepted`
            (including dead letters), `released`, `rejected` and `returned`.
        """
        return self._jobs.stats()

    # -- handlers --------------------------------------------------------------------------------------------

    @checked
    async def run(
        self,
        handler: Handler[K, V] | ProducingHandler[K, V],
        *,
        dead_letter_topic: str | None,
        concurrency: int = 64,
        retry: Retry | None = None,
        shutdown_timeout_ms: int | timedelta = 5_000,
        handle_sigterm: bool = True,
        executor: Executor | None = None,
        producer: Producer[Any, Any] | None = None,
        context_scope: Literal["call", "thread", "shared"] = "call",
        rate_limit: str | None = None,
    ) -> None:
        """Call a handler with the record of each job, until cancelled, closed or stopped by SIGTERM.

        Returning accepts the job. After an exception, the job waits for its next attempt in the broker. While the
        run is stopping, this worker leaves its schedules to the others.

        Args:
            handler: A coroutine function or a plain function. `flyq.sync` calls a plain function in threads.
            dead_letter_topic: The topic that receives a job after its last attempt. `None` drops such jobs.
            concurrency: The maximum number of running handlers.
            retry: When a job that raised is attempted again. The default is `Retry()`.
            shutdown_timeout_ms: How long handlers may take once the run is stopping. Their jobs are then returned.
            handle_sigterm: Stop on SIGTERM, if called in the main thread and no other signal handler is set.
            executor: A thread or process pool for a plain function. The caller shuts it down.
            producer: Passed to the handler as its `producer` argument. An attempt then succeeds only once the records
                that it sent are stored.
            context_scope: With `"call"`, each call has a copy of the caller's context variables. With `"thread"`, each
                thread of the pool inherits none, and keeps its own from call to call. `"shared"` is like `"call"`, but
                all calls use the caller's Flask context.
            rate_limit: The most calls per second, minute or hour, such as `"5/s"`, `"100/m"` or `"1000/h"`, including
                retries. The calls are evenly spaced.

        Raises:
            HandlerFailed: A dead letter could not be written, or the executor failed. The job stays in the queue.
                Also raised if all handlers have exceeded `job_timeout_ms` and still run.
            DeliveryFailed: A send of this process has failed, and the application has not read its error.
            UnknownTopic: The dead-letter topic does not exist, or a topic was deleted.
            InvalidConfig: The dead-letter topic is compacted.
            NotAuthorized: The user may no longer read the group or a topic.
            CorruptBatch: A batch is corrupt or exceeds `max_decompressed_bytes`.
            UsageError: An argument is invalid, or the worker is already in use.
        """
        settings = RunSettings.of(
            concurrency=concurrency,
            handle_sigterm=handle_sigterm,
            executor=executor,
            retry=retry,
            dead_letter_topic=dead_letter_topic,
            shutdown_timeout_ms=shutdown_timeout_ms,
            producer=producer,
            context_scope=context_scope,
            rate_limit=rate_limit,
        )
        await self._run_handler(handler, settings)

    async def _run_handler(self, handler: Callable[..., Any] | None, settings: RunSettings) -> None:
        self._check_idle()
        if self._readers or self._jobs.running_count:
            raise UsageError("run() cannot begin until iteration has ended and its jobs are acknowledged")
        if (dead_letter_topic := settings.dead_letter_topic) in self._topics:
            raise UsageError(
                f"dead_letter_topic {dead_letter_topic!r} is read by this worker, so a failing job would never end"
            )
        settings = settings._replace(deserializer=self._deserializer)
        if settings.supervision is None:
            settings = settings._replace(time_limit=self._time_limit)
        self._runner = JobRunner(self._cluster, self._session, handler, settings, self._stop_schedules)
        try:
            await self._runner.run()
        finally:
            self._runner = None
            self._shared.on_change = self._changed.set
            if self._closing is None and not self._scheduling:
                self._scheduling = [scheduler.start(_RESUME_SECONDS) for scheduler in self._schedulers]

    # -- iteration -------------------------------------------------------------------------------------------

    def __aiter__(self) -> AsyncIterator[Job[K, V]]:
        """Yield jobs until the worker is closed. Each needs a call of `accept`, `release` or `reject`."""
        self._check_idle()
        return _Jobs(self)

    async def _next_job(self) -> Job[K, V] | None:
        if self._closing is None:
            self._check_idle()
        shared, jobs = self._shared, self._jobs
        self._readers += 1
        try:
            while self._closing is None:
                shared.on_change, shared.on_overdue = self._changed.set, self._on_overdue
                shared.raise_error()
                shared.gate.raise_if_refused()
                jobs.start_reading(self._readers, None)
                if (locked := jobs.take()) is not None:
                    if self._warn_if_unacknowledged and jobs.running_count >= _UNACKNOWLEDGED_JOBS:
                        self._warn_if_unacknowledged = False
                        log.warning(_UNACKNOWLEDGED, jobs.running_count)
                    job: Job[K, V] = Job(locked, self._deserializer, self._acknowledge)
                    try:
                        if self._deserializer is not None:
                            await job._fetch_schemas()
                    except BaseException:
                        self._return_unseen(job)
                        raise
                    return job
                shared.wake_driver()
                self._changed.clear()
                await self._changed.wait()
            return None
        finally:
            self._readers -= 1
            jobs.set_free(self._readers)

    def _return_unseen(self, job: Job[K, V] | None) -> None:
        """Return a job that an interrupted call of `flyq.sync` took."""
        if job is not None:
            self._jobs.finish(job._locked, RETURN)

    def _on_overdue(self, job: LockedJob) -> None:
        if self._jobs.finish(job, RELEASE):
            self._cluster.events.emit(
                "lock_lost", f"{name_of(job.record)}: {_OVERDUE}", records=[position_of(job.record)]
            )

    async def _acknowledge(self, job: LockedJob, action: int, delay_ms: int) -> None:
        self._check_open()
        if delay_ms:
            self._shared.retentions.check_release(job.record, delay_ms)
            delay_ms = self._shared.retentions.shorten(job.record, delay_ms, self._cluster.events)
        confirmation: asyncio.Future[FlyqError | None] = asyncio.get_running_loop().create_future()
        if not self._jobs.finish(job, action, delay_ms, lambda error: _resolve(confirmation, error)):
            if job.is_overdue:
                raise InvalidRecordState(f"{name_of(job.record)}: {_OVERDUE}", position_of(job.record))
            raise UsageError(f"{name_of(job.record)} was already acknowledged")
        self._warn_if_unacknowledged = False
        self._confirmations.add(confirmation)
        seconds = self._cluster.settings.request_timeout_ms / 1000
        try:
            async with asyncio.timeout(seconds):
                error = await confirmation
        except TimeoutError:
            message = f"the outcome was not confirmed within {seconds:g} s, but may still be stored"
            error = RequestTimedOut(self._cluster.explain(message))
        finally:
            self._confirmations.discard(confirmation)
        if isinstance(error, DeliveryFailed):
            self._shared.gate.raise_if_refused()  # so that closing does not repeat it
        if error is not None:
            raise type(error)(f"{name_of(job.record)}: {error.message}", error.details | position_of(job.record))


class _Jobs(AsyncIterator[Job[K, V]], Generic[K, V]):
    """Unlike a generator, this iterator remains usable after a wait was cancelled."""

    def __init__(self, worker: Worker[K, V]) -> None:
        self._worker = worker

    async def __anext__(self) -> Job[K, V]:
        if (job := await self._worker._next_job()) is None:
            raise StopAsyncIteration
        return job


def _resolve(confirmation: asyncio.Future[FlyqError | None], error: FlyqError | None) -> None:
    if not confirmation.done():
        confirmation.set_result(error)
