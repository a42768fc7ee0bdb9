"""Implements `consumer.run(exactly_once=producer)`: writes the handlers' output and their offsets in transactions.

The records that handlers send (their *output*) are buffered in `Outputs`, so handlers keep running during a commit.
After an abort, the buffered output is dropped and every partition is rewound to its first uncommitted record.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable
from concurrent.futures import Executor, Future, ProcessPoolExecutor
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from types import CoroutineType
from typing import Any, ParamSpec, TypeVar

from flyq.client.cluster.cluster import Cluster
from flyq.client.group.assignment import AssignedPartition, CommitTracker
from flyq.client.group.outputs import Output, Outputs, OutputTracker
from flyq.client.group.runner import Runner, RunSettings
from flyq.client.group.session import GroupSession
from flyq.client.group.transaction_offsets import OffsetCommit, TransactionOffsets
from flyq.client.producer.attempt import Attempt, current_attempt
from flyq.client.producer.transaction import Transaction
from flyq.client.producer.transactional import TransactionalProducer
from flyq.client.records import ConsumerRecord, Handler, RecordMetadata
from flyq.model import errors
from flyq.model.errors import FlyqError, OutcomeUnknown, TransactionAborted, UsageError
from flyq.records.message import HeadersLike

P = ParamSpec("P")
T = TypeVar("T")

COMMIT_INTERVAL = 0.1
"""Seconds from the start of one transaction to the start of the next."""

_TEMPORARY_CAUSES = (
    errors.CommitFailed,
    errors.DeliveryTimeout,
    errors.DeliveryUnknown,
    errors.FencedMember,
    errors.FencedProducer,
    errors.InvalidTransactionState,
    errors.NotOwner,
    errors.OutOfOrderSequence,
    errors.StaleMemberEpoch,
    errors.StorageFailed,
    errors.UnknownMember,
    errors.UnknownProducer,
    errors.UnknownTransactionalId,
)
"""After an abort with one of these causes, the records are handled again. Permanent errors, such as a rejected record,
end the run instead, because they would recur."""


class ExactlyOnceRunner(Runner):
    """A `Runner` whose only commits are the transactions of `producer`."""

    def __init__(
        self,
        cluster: Cluster,
        session: GroupSession,
        poll: Callable[[int], Awaitable[dict[AssignedPartition, list[ConsumerRecord]]]],
        handler: Handler[Any, Any],
        settings: RunSettings,
        producer: TransactionalProducer,
        offsets: TransactionOffsets,
    ) -> None:
        if isinstance(settings.executor, ProcessPoolExecutor):
            raise UsageError("exactly_once cannot be used with a process pool, whose handlers cannot use the producer")
        if producer._stop_run is not None:
            raise UsageError("the producer is in use by another run(); each run needs its own transactional_id")
        if session.undecided is not None:
            raise OutcomeUnknown(session.undecided.message, session.undecided.details)
        producer._check_idle()
        if settings.executor is not None:
            settings = settings._replace(executor=_ContextExecutor(settings.executor))
        super().__init__(cluster, session, poll, handler, settings)
        self._producer = producer
        self._holder = producer._holder
        self._offsets = offsets
        self._outputs = Outputs(session.assignments)
        self._max_output_bytes = producer.settings.buffer_memory
        self._transaction: Transaction | None = None
        self._commit_due = asyncio.Event()
        self._commit_waiters: list[asyncio.Future[None]] = []
        self._commit_task: asyncio.Task[None] | None = None
        self._auto_committed = session.auto_commits

    # -- handlers --------------------------------------------------------------------------------------------

    def _new_tracker(self, owned: AssignedPartition) -> CommitTracker:
        return self._outputs.new_tracker(owned)

    def _handler_for(self, tracker: CommitTracker) -> Handler[Any, Any]:
        assert isinstance(tracker, OutputTracker)
        return partial(self._attempt, tracker)

    async def _attempt(self, tracker: OutputTracker, record: ConsumerRecord) -> None:
        """Call the handler, and keep what it sends only if it succeeds."""
        attempt = Attempt(self._holder)
        token = current_attempt.set(attempt)
        try:
            result = self._handler(record)
            if type(result) is CoroutineType or (result is not None and inspect.isawaitable(result)):
                await result
            elif self._warn_if_not_async:
                self._warn_not_async()
        finally:
            sends, attempt.sends = attempt.sends, None
            current_attempt.reset(token)
        if attempt.error is not None:
            raise attempt.error
        attempt.on_late_send = self._on_late_send
        if sends:
            if attempt.unchecked:
                await self._holder.check(attempt)
            self._outputs.add(tracker, record.offset, sends, attempt.size)

    def _on_late_send(self, error: FlyqError) -> None:
        """End the run without another commit, which could cover a record that lacks this output. Thread-safe."""
        if asyncio._get_running_loop() is not self._loop:
            with suppress(RuntimeError):  # the loop is closed
                self._loop.call_soon_threadsafe(self._on_late_send, error)
        elif self._commit_task is not None and self._commit_task.cancel():
            self._error = self._error or error

    async def _send_dead_letter(
        self, tracker: CommitTracker, record: ConsumerRecord, attempts: int, error: Exception
    ) -> None:
        assert isinstance(tracker, OutputTracker)

        async def hold(topic: str, value: Any, *, key: Any, headers: HeadersLike) -> RecordMetadata:
            attempt = Attempt(self._holder)
            delivery = self._holder.hold(attempt, topic, value, key, headers, None, None)
            await self._holder.check(attempt)
            self._outputs.add(tracker, record.offset, attempt.sends or [], attempt.size)
            return delivery.result()

        await self._dead_letters.send(record, attempts, error, hold)

    def _outstanding(self) -> int:
        if self._outputs.size < self._max_output_bytes:
            return super()._outstanding()
        self._commit_due.set()
        return self._max_outstanding

    # -- commits ---------------------------------------------------------------------------------------------

    def _start_committing(self) -> None:
        self._producer._stop_run = self.stop
        self._set_auto_commits(True)  # so that a commit is requested before a revoked partition is released
        self._session.committer.redirect = self._commit_now
        self._commit_task = self._cluster.spawn(self._commit_loop(), "flyq-exactly-once")
        self._commit_task.add_done_callback(self._on_commits_ended)

    async def _commit_now(self) -> None:
        """Wait until a transaction with the records that have finished so far has committed or aborted."""
        if self._commit_task is not None and not self._commit_task.done():
            waiter: asyncio.Future[None] = self._loop.create_future()
            self._commit_waiters.append(waiter)
            self._commit_due.set()
            await waiter

    def _wake_waiters(self, count: int) -> None:
        for waiter in self._commit_waiters[:count]:
            if not waiter.done():
                waiter.set_result(None)
        del self._commit_waiters[:count]

    def _on_commits_ended(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled():
            self._error = self._error or task.exception()
        self._stopping.set()
        self._wake_waiters(len(self._commit_waiters))

    async def _commit_loop(self) -> None:
        # An ordinary commit that is still queued could overwrite the offsets of a later transaction.
        await self._session.committer.wait_until_idle()
        aborts = 0
        while True:
            due = self._loop.time() + COMMIT_INTERVAL
            transaction = self._transaction = await self._begin()
            self._commit_due.clear()
            waiters = len(self._commit_waiters)
            await self._commit(transaction, self._take())
            aborts = aborts + 1 if transaction.state == "aborted" else 0
            self._wake_waiters(waiters)
            if aborts:
                due = max(due, self._loop.time() + self._cluster.backoff.delay(aborts))
            with suppress(TimeoutError):
                async with asyncio.timeout_at(due):
                    await self._commit_due.wait()

    async def _begin(self) -> Transaction:
        """Begin a transaction, waiting for as long as the brokers are unavailable."""
        while True:
            try:
                return await Transaction(self._producer).__aenter__()
            except (errors.RequestTimedOut, OutcomeUnknown) as error:
                if self._producer._driver.state.fatal is not None:
                    raise
                self._cluster.events.emit("commit_failed", error.message, error=type(error).__name__)

    def _take(self) -> Output:
        size = self._outputs.size
        output = self._outputs.take()
        if self._outputs.size < size:
            self._capacity_freed.set()
        self._holder.forget_metadata()
        return output

    async def _commit(self, transaction: Transaction, output: Output) -> None:
        """Write and commit the output. After an abort, rewind the consumer, or raise if the run cannot continue."""
        try:
            await self._producer._write(output.sends)
        except Exception as error:
            transaction._fail(error)
        except BaseException as error:
            transaction._abort(error)
            raise
        try:
            await transaction._commit(
                partial(OffsetCommit, self._cluster, self._session, output.offsets, output.sources)
            )
        except OutcomeUnknown as error:
            self._cluster.events.emit("commit_failed", error.message, error=type(error).__name__)
            await self._producer._driver.wait(None)
        except TransactionAborted:
            pass
        if transaction.state == "committed":
            return
        failure, cause = transaction._abort_error(), transaction._error
        if not isinstance(failure, TransactionAborted) or not _is_temporary(cause):
            raise failure from cause
        message = f"{failure.message}; its records are handled again"
        self._cluster.events.emit("commit_failed", message, error=type(cause).__name__)
        self._rewind()

    def _rewind(self) -> None:
        self._outputs.discard()
        self._offsets.rewind_partitions()
        self._dispatch()  # drops the queued records
        self._capacity_freed.set()

    async def _commit_at_end(self) -> None:
        """Commit once more, and leave the consumer at its first uncommitted records."""
        assert self._commit_task is not None
        with suppress(TimeoutError):
            async with asyncio.timeout(self._cluster.settings.close_timeout_ms / 1000):
                await self._commit_now()
        self._commit_task.cancel()
        await asyncio.wait([self._commit_task])
        transaction = self._transaction
        if transaction is not None and transaction._outcome is None:
            self._error = self._error or self._producer._driver.unconfirmed()
            self._offsets.suspend()
            transaction._on_outcome = self._restore_consumer
        else:
            self._restore_consumer()
        self._session.committer.redirect = self._producer._stop_run = None
        self._set_auto_commits(self._auto_committed)

    def _restore_consumer(self) -> None:
        fatal = self._producer._driver.state.fatal
        if self._transaction is not None and self._transaction._outcome == "unknown" and fatal is not None:
            self._offsets.give_up(fatal)
        else:
            self._rewind()
            self._offsets.resume()


def _is_temporary(cause: BaseException | None) -> bool:
    return isinstance(cause, _TEMPORARY_CAUSES) or (
        isinstance(cause, FlyqError) and (cause.retriable or errors.may_be_written(cause))
    )


class _ContextExecutor(Executor):
    """Runs each call with its caller's context variables, so that a handler in a thread sees `current_attempt`."""

    def __init__(self, executor: Executor) -> None:
        self._executor = executor

    def submit(self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        return self._executor.submit(copy_context().run, partial(fn, *args, **kwargs))
