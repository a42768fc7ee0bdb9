"""Implements `worker.run`: each job ends by being accepted, released or dead-lettered (Q7, Q13).

A job gets its own task, unless it follows one whose handler succeeded without suspending, in the same *pass*.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import BrokenExecutor
from contextlib import contextmanager
from contextvars import Context, copy_context
from typing import Any

from flyq.client.cluster.cluster import Cluster
from flyq.client.group.membership.member import PartitionKey
from flyq.client.handlers.attempts import Abandoned
from flyq.client.handlers.call import Call, is_context_unchanged, name_of, position_of
from flyq.client.handlers.control import MAX_DELAY_MS
from flyq.client.handlers.failure import ExecutorFailed, Failure, describe
from flyq.client.handlers.outages import JobOutages
from flyq.client.handlers.output.sends import TrackedSends
from flyq.client.handlers.rate_limit import RateLimit
from flyq.client.handlers.run import DEAD_LETTER_RETRY_SECONDS, PASS_SECONDS, HandlerRun, log_failure
from flyq.client.handlers.settings import RunSettings
from flyq.client.queue.due_times import wall_ms
from flyq.client.queue.locked_jobs import PREFETCH_SECONDS, LockedJob
from flyq.client.queue.postponements import Postponements
from flyq.client.queue.session import WorkerSession
from flyq.client.queue.unconfirmed import UnconfirmedJobs
from flyq.client.records import ConsumerRecord
from flyq.host.clock import boot_time
from flyq.model.errors import FlyqError, HandlerFailed, InvalidRecord
from flyq.model.messages.share import ACCEPT, REJECT, RELEASE, RETURN

_MAX_BACKGROUND_LETTERS = 64
"""Under `flyq worker`, this many dead letters are written without occupying a handler."""
_MAX_KEPT_FAILURES = 1_000
"""Another worker may finish a kept job, so some entries are never removed."""


class JobRunner(HandlerRun):
    def __init__(
        self,
        cluster: Cluster,
        session: WorkerSession,
        handler: Callable[..., Any] | None,
        settings: RunSettings,
        on_stopping: Callable[[], None],
    ) -> None:
        super().__init__(cluster, session.shared.group, handler, settings, session.shared.gate, self._take_next)
        self._on_stopping = on_stopping
        self._session = session
        self._shared = session.shared
        self._jobs = session.shared.jobs
        self._starting = 0
        self._pass_deadline = 0.0
        """Shared by the tasks of one event loop iteration."""
        self._rate_timer: asyncio.TimerHandle | None = None
        self._background_letters = 0
        self._postponements = Postponements()
        self._outages = JobOutages()
        self._kept: dict[tuple[PartitionKey, int], tuple[int, Failure]] = {}
        """The last attempts of jobs whose dead letter could not be written. A redelivery only repeats the write."""
        self._unconfirmed: UnconfirmedJobs | None = None
        if self.attempts.can_defer:
            inputs = self._unconfirmed_inputs()
            self._unconfirmed = UnconfirmedJobs(inputs, self._jobs, self._on_send_failure, self._stopping.is_set)

    # -- lifecycle -------------------------------------------------------------------------------------------

    def _begin_run(self) -> None:
        # An overdue job loses its lock only while the event loop is blocked, and so cannot enforce the time limit.
        self._shared.on_change, self._shared.on_overdue = self._dispatch, self._jobs.restart_timeout

    async def _poll_loop(self) -> None:
        await self._dead_letters.check()
        self._jobs.start_reading(self._settings.slots, self._settings.retry.attempts, self._rate_limit)
        self._dispatch()
        try:
            await self._stopping.wait()
        finally:
            self._on_stopping()

    def _running_records(self) -> Iterable[ConsumerRecord]:
        return [job.record for job in self._jobs.running()]

    def _stop_without_committing(self, error: FlyqError) -> None:
        if not self._ended.is_set():
            self._error = self._error or error
            self._abort()

    async def _wait_for_handlers(self, deadline: float) -> None:
        if self._unconfirmed is not None:
            self._unconfirmed.collect()
            self._unconfirmed.hasten()
        await super()._wait_for_handlers(deadline)

    def _abort(self) -> None:
        if self._unconfirmed is not None:
            self._unconfirmed.abandon()
        super()._abort()

    async def _end_run(self) -> None:
        if self._unconfirmed is not None:
            self._unconfirmed.take_abandoned()
        if self._rate_timer is not None:
            self._rate_timer.cancel()
        for job in self._jobs.running():
            self._jobs.finish(job, RETURN)
        await self._session.drain()
        await self._dead_letters.aclose()

    # -- jobs ------------------------------------------------------------------------------------------------

    def _dispatch(self) -> None:
        shared = self._shared
        if shared.error is not None:
            self.set_error(shared.error)
            shared.error = None
            self._stopping.set()
        if self._stopping.is_set():
            self._jobs.stop_reading()
        startable = self._jobs.startable()
        if self._rate_limit is not None:
            startable = min(startable, self._available(self._rate_limit))
        while self._starting < startable:
            self._starting += 1
            self._spawn(self._work())

    def _available(self, limit: RateLimit) -> int:
        """Return how many jobs may start. If none, dispatch again in time to fetch the next, and to start it."""
        delay = limit.delay(now := boot_time())
        if delay and self._rate_timer is None and not self._stopping.is_set():
            seconds = delay - PREFETCH_SECONDS if delay > PREFETCH_SECONDS else delay
            self._rate_timer = self._loop.call_later(seconds, self._on_rate_timer)
        return 0 if delay else limit.available(now)

    def _on_rate_timer(self) -> None:
        self._rate_timer = None
        self._dispatch()

    async def _work(self) -> None:
        # The job is taken only now, so that it can still be returned while an earlier handler blocks the loop.
        self._starting -= 1
        job = None if self._stopping.is_set() else self._jobs.take()
        if job is None:
            return
        if self._rate_limit is not None:
            self._dispatch()  # the next job must not wait for this one to end
        try:
            if self._kept and (kept := self._kept.pop((job.key, job.record.offset), None)):
                await self._on_failure(job, *kept)
            elif job.refusal:
                await self._on_failure(job, job.count, describe(InvalidRecord(job.refusal)))
            elif self._jobs.is_exhausted(job):
                message = f"{job.count - 1} deliveries did not finish the job; it may kill or block its process"
                await self._on_failure(job, job.count - 1, describe(HandlerFailed(message)))
            else:
                await self._attempt(job)
        finally:
            self._jobs.free_handler()
            if self._unconfirmed is not None:
                self._unconfirmed.collect()  # the end of the run waits only for collected jobs
            if self.attempts.running:
                self._dispatch_soon()
            else:
                self._dispatch()

    async def _attempt(self, job: LockedJob) -> None:
        call = Call(job.record, job.count, self._settings.retry.attempts, job, asyncio.current_task(self._loop))
        call.may_defer = self._unconfirmed is not None and self._unconfirmed.may_defer()
        if not self._pass_deadline and self._settings.executor is None:
            self._pass_deadline = job.since + PASS_SECONDS
            self._loop.call_soon(self._end_pass)
        deadline = self._pass_deadline
        context = copy_context()
        try:
            while (failure := await self.attempts.make(call)) is None and self._may_continue(call, deadline, context):
                following = Call(call.record, call.number, call.limit, call.item, call.task, call.may_defer)
                following.sends = call.sends if call.is_unconfirmed else None
                if not self._take_next(following):
                    break
                call = following
        except Abandoned:
            return
        except BaseException as error:
            if not call.is_abandoned:
                self._on_crash(call.item, error)
            if isinstance(error, asyncio.CancelledError | GeneratorExit | KeyboardInterrupt | SystemExit):
                raise
            return
        if call.is_unconfirmed:
            self._defer(call)
        elif failure is None:
            self._jobs.finish(call.item, ACCEPT)
        elif failure.was_skipped:
            await self._on_still_running(call.item, failure)
        else:
            await self._on_failed_attempt(call.item, failure)
        if call.replacement is not None and not self._stopping.is_set():
            await call.replacement.wait()  # other workers can take the next job meanwhile

    def _end_pass(self) -> None:
        self._pass_deadline = 0.0

    def _may_continue(self, call: Call, deadline: float, context: Context) -> bool:
        assert call.task is not None
        if deadline != self._pass_deadline or boot_time() >= deadline or call.task.cancelling():
            return False
        return is_context_unchanged(context)

    def _take_next(self, call: Call) -> bool:
        """Accept the call's job, or have it wait for its sends, and give the call the next. Thread-safe."""
        if self._stopping.is_set() or self._kept:
            return False
        if call.sends is not None and (self._unconfirmed is None or not self._unconfirmed.may_defer()):
            return False
        if (job := self._jobs.take_after(call.item if call.sends is None else None)) is None:
            return False
        if call.sends is not None:
            self._defer(call)
        call.item = job
        call.record = job.record
        call.number = job.count
        call.started = job.since
        return True

    def _defer(self, call: Call) -> None:
        assert self._unconfirmed is not None and type(call.sends) is TrackedSends
        self._unconfirmed.defer(call.item, call.sends)

    # -- failures --------------------------------------------------------------------------------------------

    def _on_send_failure(self, job: LockedJob, failure: Failure) -> None:
        self._spawn(self._on_failed_attempt(job, failure))

    async def _on_failed_attempt(self, job: LockedJob, failure: Failure) -> None:
        if not (self._postpone(job, failure) or self._wait_for_outage(job, failure)):
            await self._on_failure(job, job.count, failure)

    def _continue_without(self, call: Call, failure: Failure) -> None:
        self._spawn(self._on_failure(call.item, call.number, failure))

    def _is_blocked(self, lacks_threads: bool) -> bool:
        hung, starved = self.attempts.hung, self.attempts.starved
        # Their dead letters come first. A job that is returned at shutdown would hang the next process too.
        if any(self._jobs.is_running(call.item) for call in hung):
            return False
        is_starved = starved > 0 and starved + len(hung) == len(self.attempts.running)
        return lacks_threads or is_starved or len(hung) >= self._settings.slots

    def _postpone(self, job: LockedJob, failure: Failure) -> bool:
        """Return the job if its handler asked for that, unless it has waited too long or retention could remove it."""
        if (delay_ms := failure.postpone_ms) is None or not self._shared.retentions.outlasts(job.record, delay_ms):
            return False
        if (limit := failure.wait_limit) is not None:
            key, expires_ms = (job.key, job.record.offset), self._shared.retentions.expires_ms(job.record)
            if not self._postponements.may_wait(key, limit, expires_ms, wall_ms(), boot_time() * 1000):
                if not failure.is_retriable:
                    self._postponements.forget(key)
                return False
        # Without the offset, the warnings of one cause count as repeats.
        message = f"a job of topic {job.record.topic} is left for another worker: {failure.summary}"
        self._cluster.events.emit("job_postponed", message, error=failure.type_name, **position_of(job.record))
        self._jobs.finish(job, RETURN, delay_ms)
        return True

    def outage_waiting_count(self) -> int:
        return super().outage_waiting_count() + self._outages.waiting_count(boot_time())

    def _wait_for_outage(self, job: LockedJob, failure: Failure) -> bool:
        """Return the job to its queue without using an attempt if an outage has failed it. Return whether it waits."""
        key = job.key, job.record.offset
        if not failure.is_declared_outage and (not failure.is_decoder_outage or failure.is_retriable):
            self._outages.forget(key)
            return False
        retry = self._settings.retry
        now = boot_time()
        outage = self._outages.of(key, retry._outage_seconds, now)
        outage.failures += 1
        step = outage.failures if failure.is_declared_outage else job.count
        delay = outage.schedule(failure.delay or retry.pause(step, self._cluster.random), now)
        if delay is None:
            if not failure.is_retriable:  # otherwise its next attempt would begin to wait again
                self._outages.forget(key)
            return False
        delay_ms = min(round(delay * 1000), MAX_DELAY_MS)
        if self._settings.dead_letter_topic is not None and not self._shared.retentions.outlasts(job.record, delay_ms):
            return False  # only a dead letter can save the job from retention
        self._report_outage(job.record, job.count, failure, outage.deadline - now)
        self._jobs.finish(job, RETURN, delay_ms)
        return True

    async def _on_still_running(self, job: LockedJob, failure: Failure) -> None:
        """The job has returned to the process in which its handler hangs."""
        seconds = self._settings.time_limit.seconds
        if self._is_supervised and self._jobs.running_count == 1:  # a new process interrupts no other job
            self._stop_as_blocked()
            self._jobs.finish(job, RETURN)
        elif self._settings.dead_letter_topic is None:  # a job is never dropped for an attempt that did not run
            self._jobs.finish(job, RETURN, self._delay_ms(job, seconds))
        else:
            await self._on_failure(job, job.count, failure._replace(delay=seconds))

    def _on_crash(self, job: LockedJob, error: BaseException) -> None:
        """Stop the run. If the job may be the cause it uses an attempt, or it would stop workers forever."""
        blameless = isinstance(error, ExecutorFailed | KeyboardInterrupt | asyncio.CancelledError)
        if not blameless or isinstance(error.__cause__, BrokenExecutor):
            self._jobs.forget(job)
        else:
            self._jobs.finish(job, RETURN)
        self._stop_with_failure(job.record, error, "the job stays in the queue")

    async def _on_failure(self, job: LockedJob, attempt: int, failure: Failure) -> None:
        record = job.record
        with self._stopping_on_error(job):
            delay = self._retry_delay(record, attempt, failure)
            if delay is not None:
                self._jobs.finish(job, RELEASE, self._delay_ms(job, delay))
            elif job.is_lost:  # the next delivery decides
                log_failure(f"{name_of(record)} failed after its lock had ended", record, failure)
                self._jobs.finish(job, RETURN)
            elif self._settings.dead_letter_topic is None:
                with failure.log_scope():
                    self._cluster.events.emit(
                        "record_dropped",
                        f"{name_of(record)} failed {attempt} times and was dropped: {failure.text}",
                        exception=failure.for_log, attempts=attempt, **position_of(record),
                    )  # fmt: skip
                self._jobs.finish(job, REJECT)
            elif self._is_supervised and self._background_letters < _MAX_BACKGROUND_LETTERS:
                self._background_letters += 1
                self._spawn(self._write_in_background(job, attempt, failure))
            else:
                await self._write_dead_letter(job, attempt, failure)

    async def _write_in_background(self, job: LockedJob, attempt: int, failure: Failure) -> None:
        with self._stopping_on_error(job):
            await self._write_dead_letter(job, attempt, failure)
        self._background_letters -= 1
        self._dispatch()

    async def _write_dead_letter(self, job: LockedJob, attempt: int, failure: Failure) -> None:
        try:
            with self._spans.after_failure(job.record):
                await self._dead_letters.send(job.record, attempt, failure)
        except FlyqError as error:
            self._keep_or_raise(job.record, failure, error)
            self._kept[job.key, job.record.offset] = attempt, failure._replace(error=None)
            if len(self._kept) > _MAX_KEPT_FAILURES:
                del self._kept[next(iter(self._kept))]
            self._jobs.finish(job, RETURN, self._delay_ms(job, DEAD_LETTER_RETRY_SECONDS))
        else:
            if (supervision := self._settings.supervision) is not None and supervision.on_dead_letter is not None:
                supervision.on_dead_letter(job.record, failure)
            self._jobs.finish(job, ACCEPT)

    @contextmanager
    def _stopping_on_error(self, job: LockedJob) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            self._stop_with_failure(job.record, error, "the job stays in the queue")
            self._jobs.finish(job, RETURN)

    def _delay_ms(self, job: LockedJob, seconds: float) -> int:
        delay_ms = min(round(seconds * 1000), MAX_DELAY_MS)
        return self._shared.retentions.shorten(job.record, delay_ms, self._cluster.events)
