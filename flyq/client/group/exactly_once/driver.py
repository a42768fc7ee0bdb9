"""Implements `consumer.run(exactly_once=producer)`: writes the handlers' output and their offsets in transactions.

The records that handlers send (their *output*) are buffered in `Outputs`, so handlers keep running during a commit.
After a timeout or a rejection, the output is written again in smaller transactions. After any other abort, it is
dropped and every partition is rewound to its first uncommitted record.
"""

from __future__ import annotations

import asyncio
from concurrent.futures import ProcessPoolExecutor
from contextlib import suppress
from functools import partial
from math import inf
from typing import Any

from flyq.client.cluster.throttling import wait_for_quota
from flyq.client.cluster.write_quota import connections_of, writable_at
from flyq.client.group.exactly_once.output_series import OutputSeries, OutputTarget
from flyq.client.group.exactly_once.outputs import Limits, Output, Outputs, OutputTracker, RecordOutput
from flyq.client.group.exactly_once.pacing import Pacing
from flyq.client.group.exactly_once.rejections import Rejections, suspect
from flyq.client.group.membership.assignment import AssignedPartition
from flyq.client.group.membership.commit_tracker import CommitTracker
from flyq.client.group.membership.transaction_offsets import OffsetCommit, TransactionOffsets
from flyq.client.group.run.confirmation import Confirmation, ConfirmationInputs, MakeAttempts
from flyq.client.handlers.attempts import Abandoned
from flyq.client.handlers.call import Call, Series
from flyq.client.handlers.failure import Failed, Failure, describe
from flyq.client.handlers.output.buffered_sends import BufferedSends
from flyq.client.producer.transactions.attempt import OUTPUT_TOPIC, AttemptOutput, current_output
from flyq.client.producer.transactions.transaction import Transaction, is_temporary_cause
from flyq.client.producer.transactions.writer import TransactionalWriter
from flyq.client.records import ConsumerRecord, RecordMetadata
from flyq.client.refusals import TOPIC_ERRORS
from flyq.model import errors
from flyq.model.errors import FlyqError, OutcomeUnknown, TransactionAborted, UsageError
from flyq.model.limits import MAX_PARTITIONS_PER_TRANSACTION, MIB
from flyq.protocol.apis import PRODUCE
from flyq.records.message import HeadersLike

COMMIT_INTERVAL = 0.1
"""Seconds from the start of one transaction to the start of the next, unless output is waiting."""

_MIN_READY_BYTES = 4 * MIB
_READY_TRANSACTIONS = 4
"""Polling pauses once the ready output fills this many transactions, because a stop or a rebalance may drop it."""
_DRAIN_FRACTION = 0.6
"""The fraction of `close_timeout_ms` that a stop or a revocation spends on committing the remaining output."""


class ExactlyOnce(Confirmation):
    """The only commits are the transactions of `producer`."""

    def __init__(
        self, inputs: ConfirmationInputs, *, producer: TransactionalWriter, offsets: TransactionOffsets
    ) -> None:
        super().__init__(inputs)
        session = inputs.session
        settings = inputs.settings
        if isinstance(settings.executor, ProcessPoolExecutor):
            raise UsageError("exactly_once cannot be used with a process pool, whose handlers cannot use the producer")
        if producer.run is not None:
            raise UsageError("the producer is in use by another run(); each run needs its own transactional_id")
        if session.undecided is not None:
            raise OutcomeUnknown(session.undecided.message, session.undecided.details)
        producer.check_idle()
        self._producer = producer
        self._buffer = producer.buffer
        self._offsets = offsets
        self._outputs = Outputs(session.assignments)
        self._max_output_bytes = producer.settings.buffer_memory
        self._target = OutputTarget(
            self._outputs,
            self._buffer,
            settings.producer,
            self._run.on_lost_output,
            self._max_output_bytes,
            keeps_records=settings.dead_letter_topic is not None,
        )
        timeouts = producer.settings.transaction_timeout_ms, producer.settings.delivery_timeout_ms
        self._pacing = Pacing(min(*timeouts, producer.cluster.settings.request_timeout_ms) / 1000)
        self._is_writing = False
        self._rejections = Rejections()
        self._has_dead_letters = False
        self._output_taken = asyncio.Event()
        self._transaction: Transaction | None = None
        self._output = Output()
        self._commit_due = asyncio.Event()
        self._commit_waiters: list[tuple[asyncio.Future[None], float]] = []
        """The callers of `_commit_now`, each with the time by which it wants to continue."""
        self._commit_task: asyncio.Task[None] | None = None

    # -- handlers --------------------------------------------------------------------------------------------

    def new_tracker(self, owned: AssignedPartition) -> CommitTracker:
        return self._outputs.new_tracker(owned)

    def attempt_for(self, tracker: CommitTracker) -> MakeAttempts:
        assert isinstance(tracker, OutputTracker)
        return partial(self._attempt, tracker)

    async def _attempt(self, tracker: OutputTracker, call: Call, series: Series | None) -> Failure | None:
        """Make the attempt, and keep what it sends only if it succeeds."""
        if self._outputs.size >= self._max_output_bytes:
            await self._wait_for_room(tracker.owned)
        output = OutputSeries(series, self._target, tracker)
        token = output.begin(call)
        try:
            failure = await self._run.attempts.make(call, output)
        finally:
            assert type(call.sends) is BufferedSends
            call.sends.sends = call.context = None
            current_output.reset(token)
        if failure is None:
            output.keep(call)
        return failure

    async def _wait_for_room(self, owned: AssignedPartition) -> None:
        """Delay a handler while the ready output fills the buffer. Records that were polled could add any amount."""
        outputs, limit = self._outputs, max(self._max_output_bytes, _MIN_READY_BYTES)
        while outputs.size - outputs.early_size >= limit and not owned.revoked and not self._run.is_stopping:
            self._commit_due.set()
            self._output_taken.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(COMMIT_INTERVAL):
                    await self._output_taken.wait()
        while not self._session.may_finish(owned):  # the session may have expired during the wait (O3)
            if owned.is_removed:
                raise Abandoned  # the runner leaves the record to the next owner
            await asyncio.sleep(COMMIT_INTERVAL)

    def stop_without_committing(self, error: FlyqError) -> None:
        """End the run without another commit, which could cover a record that lacks some output."""
        if self._commit_task is not None and self._commit_task.cancel():
            self._run.set_error(error)

    def _on_stray_send(self, error: FlyqError) -> None:
        """Stop if the send may belong to a record that can still be kept from committing. Thread-safe."""
        if any(owned.running_count for owned in self._session.assignments.by_key.copy().values()):
            self._run.on_lost_output(error)
        else:
            self._run.call_in_loop(self._stop_unless_decided, error)

    def _stop_unless_decided(self, error: FlyqError) -> None:
        assignments, transaction = self._session.assignments, self._transaction
        decided = self._output.offsets if transaction is not None and not transaction._is_open else {}
        if any(owned.running_count for owned in assignments.by_key.values()) or any(
            decided.get(owned) != offset for owned, offset in assignments.offsets_to_commit().items()
        ):
            self.stop_without_committing(error)

    async def send_dead_letter(
        self, tracker: CommitTracker, record: ConsumerRecord, attempts: int, failure: Failure
    ) -> None:
        assert isinstance(tracker, OutputTracker)
        entry = RecordOutput(record.offset, record.leader_epoch, (), 0)
        for cause in failure.output_errors:
            if isinstance(cause, (errors.NotAuthorized, *TOPIC_ERRORS)):
                if not self._rejections.is_to_blame(entry, cause, cause.details[OUTPUT_TOPIC]):
                    raise Failed(failure)
                entry.rejection = _without_traceback(cause)
        await self._buffer_dead_letter(entry, record, attempts, failure)
        self._outputs.add(tracker, entry)

    async def _buffer_dead_letter(
        self, entry: RecordOutput, record: ConsumerRecord, attempts: int, failure: Failure
    ) -> None:
        """Replace the record's output with its dead letter."""

        async def add(topic: str, value: Any, *, key: Any, headers: HeadersLike) -> RecordMetadata:
            attempt = AttemptOutput(self._buffer)
            delivery = self._buffer.add(attempt, (topic, value, key, headers, None, None))
            await self._buffer.check(attempt)
            entry.sends, entry.size, entry.record = tuple(attempt.sends or ()), attempt.size, None
            return delivery.result()

        entry.report = await self._dead_letters.write(record, attempts, failure, add)
        self._has_dead_letters = True

    def is_full_of_early_output(self) -> bool:
        return self._outputs.early_size >= self._max_output_bytes

    def check_room(self) -> bool:
        outputs, budget = self._outputs, self._pacing.budget
        outputs.release_early()
        max_ready = max(_MIN_READY_BYTES, _READY_TRANSACTIONS * budget)
        if outputs.size < self._max_output_bytes and outputs.size - outputs.early_size < max_ready:
            return True
        self._commit_due.set()
        return False

    # -- commits ---------------------------------------------------------------------------------------------

    def begin(self) -> None:
        self._producer.run = self._run
        self._producer.on_stray_send = self._on_stray_send
        self._session.share_connections(self._producer.settings.transaction_timeout_ms / 1000, self._has_work)
        self._session.set_auto_commits(True)  # so that a commit is requested before a revoked partition is released
        self._session.committer.redirect = self._commit_now
        self._commit_task = self._cluster.spawn(self._commit_loop(), "flyq-exactly-once")
        self._commit_task.add_done_callback(self._on_commits_ended)

    def _has_work(self) -> bool:
        """Whether output is being produced or written."""
        return self._is_writing or self._run.has_backlog() or self._outputs.size > self._outputs.early_size

    async def _commit_now(self) -> None:
        """Wait until the records that have finished so far are committed or rewound, or too many to wait for."""
        if self._commit_task is not None and not self._commit_task.done():
            waiter: asyncio.Future[None] = self._loop.create_future()
            seconds = _DRAIN_FRACTION * self._cluster.settings.close_timeout_ms / 1000
            self._commit_waiters.append((waiter, self._loop.time() + seconds))
            self._commit_due.set()
            await waiter

    def _wake_waiters(self, count: int) -> None:
        for waiter, _ in self._commit_waiters[:count]:
            if not waiter.done():
                waiter.set_result(None)
        del self._commit_waiters[:count]

    def _on_commits_ended(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled():
            self._run.set_error(task.exception())
        self._run.request_stop()
        self._wake_waiters(len(self._commit_waiters))

    async def _commit_loop(self) -> None:
        # An ordinary commit that is still queued could overwrite the offsets of a later transaction.
        await self._session.committer.wait_until_idle()
        aborts = 0
        while True:
            if self._outputs.size > self._outputs.early_size:
                # Otherwise the throttle time of earlier output would count towards this transaction's timeout.
                for connection in connections_of(self._producer.cluster):
                    await wait_for_quota(connection, PRODUCE, inf)
            due = self._loop.time() + COMMIT_INTERVAL
            transaction = self._transaction = await self._begin()
            self._commit_due.clear()
            waiters, started = len(self._commit_waiters), self._loop.time()
            self._is_writing = True
            has_more = await self._run_transaction(transaction)
            self._is_writing = False
            now = self._loop.time()
            if has_more:
                next_end = writable_at(self._producer.cluster) + (now - started)
                waiters = sum(deadline <= next_end for _, deadline in self._commit_waiters)
            self._wake_waiters(waiters)
            await asyncio.sleep(0)  # a waiter must release its partition before more of that output is taken
            aborts = aborts + 1 if transaction.state == "aborted" else 0
            if has_more:
                continue
            if aborts:
                due = max(due, now + self._cluster.backoff.delay(aborts))
            with suppress(TimeoutError):
                async with asyncio.timeout_at(due):
                    await self._commit_due.wait()

    async def _begin(self) -> Transaction:
        """Begin a transaction, waiting for as long as the brokers are unavailable."""
        while True:
            try:
                return await Transaction(self._producer).__aenter__()
            except (errors.RequestTimedOut, OutcomeUnknown) as error:
                if self._producer.driver.state.fatal is not None:
                    raise
                self._cluster.events.emit("commit_failed", error.message, error=type(error).__name__)

    async def _run_transaction(self, transaction: Transaction) -> bool:
        """Write and commit ready output. Return whether some remains. Raises if the run cannot continue."""
        output = self._output = Output()
        started = self._loop.time()
        try:
            await self._write(transaction, output)
            await self._wait_for_other_producers(output)
        except Exception as error:
            transaction._fail(error)
        except BaseException as error:
            transaction._abort(error)
            raise
        write_failed = transaction._error is not None
        await self._commit(transaction, output)
        if transaction.state != "committed":
            return await self._recover(transaction, output, write_failed=write_failed)
        for entries in output.records.values() if self._has_dead_letters else ():
            for entry in entries:
                if entry.report is not None:
                    entry.report()
        self._outputs.committed(output)
        self._rejections.committed(output)
        self._pacing.committed(output.size, writable_at(self._producer.cluster) - started, is_full=output.is_full)
        self._run.on_capacity_freed()
        return output.is_full

    async def _write(self, transaction: Transaction, output: Output) -> None:
        """Move ready output to `output` and write it, in steps, until the transaction is large or old enough."""
        pacing, deadline = self._pacing, self._loop.time() + self._pacing.max_seconds
        self._buffer.forget_metadata()
        # Each record may go to another partition.
        may_exceed_partitions = self._buffer.partition_count > MAX_PARTITIONS_PER_TRANSACTION
        max_sends = MAX_PARTITIONS_PER_TRANSACTION if may_exceed_partitions else inf
        limits = Limits(pacing.max_bytes, self._rejections.max_records, max_sends)
        while True:
            written, size = len(output.sends), self._outputs.size
            more_fits = self._outputs.take(output, limits, pacing.step_bytes)
            if self._outputs.size < size:
                self._run.on_capacity_freed()
                self._output_taken.set()
            if (first := self._rejections.first_of_too_many(output)) is not None:
                self._stop_at(*first, "too many records in a row were rejected, so no dead letter is written")
                raise _TooManyRejections
            await self._producer.write(output.sends[written:])
            await self._producer.flush_transaction()
            if not more_fits or transaction._error is not None or self._loop.time() >= deadline:
                return

    async def _wait_for_other_producers(self, output: Output) -> None:
        """Raises `DeliveryFailed` once the run is stopping. Until then, a running handler may read the failure."""
        while output.offsets and (error := await self._session.gate.check()) is not None:
            if self._run.is_stopping:
                self._session.gate.raise_if_refused()
                raise error
            await asyncio.sleep(COMMIT_INTERVAL)

    async def _commit(self, transaction: Transaction, output: Output) -> None:
        """Commit or abort, and wait for the outcome for as long as the producer can learn it."""
        try:
            await transaction._commit(
                partial(OffsetCommit, self._cluster, self._session, output.offsets, output.records.keys())
            )
        except OutcomeUnknown as error:
            self._cluster.events.emit("commit_failed", error.message, error=type(error).__name__)
            await self._producer.driver.wait(None)
        except TransactionAborted:
            pass

    # -- aborts ----------------------------------------------------------------------------------------------

    async def _recover(self, transaction: Transaction, output: Output, *, write_failed: bool) -> bool:
        """Prepare the next transaction after an abort, or raise. Return whether the output was kept."""
        failure, cause = transaction._abort_error(), transaction._error
        if not isinstance(failure, TransactionAborted):
            raise failure from cause
        if isinstance(cause, errors.DeliveryFailed):
            raise cause
        if isinstance(cause, _TooManyRejections):
            is_kept = True
        elif write_failed and isinstance(cause, FlyqError) and output.records and not is_temporary_cause(cause):
            is_kept = await self._on_rejection(output, cause)
        elif failure.details.get("cause") == "timeout" or isinstance(cause, errors.DeliveryTimeout):
            is_kept = await self._on_timeout(output, failure, cause)
        elif is_temporary_cause(cause):
            message = f"{failure.message}; its records are handled again"
            self._cluster.events.emit("commit_failed", message, error=type(cause).__name__)
            is_kept = False
        else:
            raise failure from cause
        if is_kept:
            self._outputs.put_back(output)
        else:
            self._rewind()
        return is_kept

    async def _on_rejection(self, output: Output, error: FlyqError) -> bool:
        topic, letters = self._producer.failed_topic, output.rejected()
        if letters and topic == self._settings.dead_letter_topic:
            self._stop_at(*letters[0], f"a dead letter was rejected too: {error.message}")
            return True
        if not self._rejections.is_searching and self._rejections.max_records > 1:
            message = f"output was rejected: {error.message}; smaller transactions will find its input record"
            self._cluster.events.emit("commit_failed", message, error=type(error).__name__)
        return await self._reject(output, error, topic) if self._rejections.rejected(output) else True

    async def _on_timeout(self, output: Output, failure: FlyqError, cause: Exception | None) -> bool:
        message = f"{failure.message}; its output is written again in smaller transactions"
        self._cluster.events.emit("commit_failed", message, error=type(cause).__name__)
        self._pacing.timed_out(output.size)
        if isinstance(cause, errors.DeliveryTimeout) and not errors.may_be_written(cause):
            return True  # the partition is unavailable, which says nothing about the record
        undelivered = isinstance(cause, errors.DeliveryTimeout)
        if self._rejections.timed_out(output, brokers_responded=not undelivered):
            setting = "delivery_timeout_ms and request_timeout_ms" if undelivered else "transaction_timeout_ms"
            error = errors.DeliveryTimeout(
                f"a transaction with only this output, about {output.size} bytes, timed out repeatedly; raise "
                f"{setting}, or the quota or bandwidth"
            )
            if (letters := output.rejected()) and 2 * suspect(output)[1].size < output.size:
                self._stop_at(*letters[0], "its dead letter timed out too")
            else:
                return await self._reject(output, error, None)
        return True

    async def _reject(self, output: Output, error: FlyqError, topic: str | None) -> bool:
        """Replace the output of the transaction's only record with a dead letter, or else stop the run before it.

        Return whether the output is kept. A batch is read again instead, and its records are handled one at a time.
        """
        owned, entry = suspect(output)
        if entry.batch_end is not None:
            owned.unbatched_until = max(owned.unbatched_until, entry.batch_end)
            return False
        record, note = entry.record, ""
        entry.rejection = entry.rejection or _without_traceback(error)
        if record is not None and output.count == 1 and self._rejections.is_to_blame(entry, error, topic):
            try:
                await self._buffer_dead_letter(entry, record, 1, describe(error))
                return True
            except FlyqError as failure:
                note = f"its dead letter was rejected too: {failure.message}"
        elif record is not None:
            note = "the record does not seem to be the cause, so no dead letter is written"
        self._stop_at(owned, entry, note)
        return True

    def _stop_at(self, owned: AssignedPartition, entry: RecordOutput, note: str) -> None:
        """End the run with an error that names a rejected record. Output that does not follow one still commits."""
        cause = entry.rejection
        assert owned.tp is not None and cause is not None
        error = TransactionAborted(
            f"{owned.tp} offset {entry.offset}: its output cannot be written: {cause.message}; "
            f"{note + ', and ' if note else ''}the record is not committed",
            {"topic": owned.tp.topic, "partition": owned.tp.partition, "offset": entry.offset}
            | {"error": type(cause).__name__, "retriable": False},
        )
        error.__cause__ = cause
        self._run.set_error(error)
        self._outputs.stops_at_rejections = True
        self._run.request_stop()

    def _rewind(self) -> None:
        self._outputs.discard()
        self._offsets.rewind_partitions()
        self._run.poll_and_dispatch()  # drops the queued records

    # -- ending ----------------------------------------------------------------------------------------------

    async def end(self, commit_seconds: float) -> None:
        """Commit once more, and leave the consumer at its first uncommitted records."""
        assert self._commit_task is not None
        with suppress(TimeoutError):
            async with asyncio.timeout(self._cluster.settings.close_timeout_ms / 1000):
                await self._commit_now()
        self._commit_task.cancel()
        await asyncio.wait([self._commit_task])
        transaction = self._transaction
        if transaction is not None and transaction._outcome is None:
            self._run.set_error(self._producer.driver.unknown_outcome())
            self._offsets.suspend()
            transaction._on_outcome = self._restore_consumer
        else:
            self._restore_consumer()
        self._session.committer.redirect = self._producer.run = self._producer.on_stray_send = None
        self._session.share_connections(self._producer.settings.transaction_timeout_ms / 1000)
        self._session.restore_auto_commits()

    def _restore_consumer(self) -> None:
        fatal = self._producer.driver.state.fatal
        if self._transaction is not None and self._transaction._outcome == "unknown" and fatal is not None:
            self._offsets.give_up(fatal)
        else:
            self._rewind()
            self._offsets.resume()


class _TooManyRejections(Exception):
    """Aborts a transaction whose dead letters must not commit."""


def _without_traceback(error: FlyqError) -> FlyqError:
    """Copy an error for a `RecordOutput`, which the garbage collector does not track and which must form no cycle."""
    return type(error)(error.message, error.details)
