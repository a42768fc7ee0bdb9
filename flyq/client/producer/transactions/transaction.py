"""A producer's transaction: an `async with` block that commits records and offsets, or aborts and rewinds consumers."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Generator, Mapping
from contextvars import ContextVar
from types import TracebackType
from typing import Any, Literal, Protocol

from flyq.client.arguments import wrong_type
from flyq.client.cluster.cluster import Cluster
from flyq.client.producer.failures.misuse import NOT_AWAITED, misuse
from flyq.client.producer.transactions.driver import PendingOffsets, TransactionDriver
from flyq.client.producer.transactions.state import Outcome
from flyq.client.records import OffsetAndMetadata
from flyq.client.settings import ProducerSettings
from flyq.model import errors
from flyq.model.errors import ClientClosed, FencedProducer, FlyqError, TransactionAborted, UnknownTopic, UsageError
from flyq.model.ids import TopicPartition
from flyq.model.limits import MAX_GROUPS_PER_TRANSACTION

ChosenOffsets = Mapping[TopicPartition, int | OffsetAndMetadata]

enclosing_transactions: ContextVar[tuple[Transaction, ...]] = ContextVar("flyq_transactions", default=())
"""For each producer, the transaction in whose block the caller runs or its task was started."""
enclosing_sync_block: ContextVar[Transaction | None] = ContextVar("flyq_sync_transaction", default=None)
"""The transaction in whose `flyq.sync` block the calling thread runs. Tasks that outlive the block inherit this, so it
must not decide whether a send is accepted."""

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


def is_temporary_cause(cause: BaseException | None) -> bool:
    """Whether the same records may commit after an abort with this cause."""
    if isinstance(cause, TransactionAborted):
        return bool(cause.details.get("retriable"))
    return isinstance(cause, _TEMPORARY_CAUSES) or (
        isinstance(cause, FlyqError) and (cause.retriable or errors.may_be_written(cause))
    )


class TransactionAbortedByUnknownTopic(TransactionAborted, UnknownTopic):
    """A transaction's error for a missing topic, whichever method sent the record. Either base class catches it."""


class OffsetSource(Protocol):
    """The part of a group consumer that transactions use."""

    started_at: float

    def check(self, offsets: ChosenOffsets | None) -> None:
        """Raise `UsageError` if the consumer's offsets, or the given ones, cannot join a transaction."""

    def join(self, transaction: Transaction, timeout: float) -> None:
        """Refuse plain commits while the producer has a transaction open. Raises `UsageError`."""

    def is_split(self) -> bool:
        """Whether an earlier transaction has committed records whose output appears to be still coming."""

    async def undo_split(self) -> UsageError:
        """Move the group's offsets back to those records. Return the error that reports it."""

    async def prepare(self, offsets: ChosenOffsets | None, *, sends: int) -> PendingOffsets:
        """Return the offsets to commit with that many records. The consumer delivers no records until `resume`."""

    def resume(self) -> None:
        """Deliver records and accept commits again."""

    def rewind(self) -> bool:
        """Seek back to the first uncommitted records. Return whether any record was uncommitted."""

    def give_up(self, error: FlyqError) -> None:
        """Raise `error` from every poll, because it is unknown which offsets are committed."""


class TransactionalConsumer(Protocol):
    """A `flyq.Consumer`."""

    def _offset_source(self, cluster: Cluster) -> OffsetSource: ...


class TransactionOwner(Protocol):
    """The part of a transactional producer that its transactions use."""

    cluster: Cluster
    driver: TransactionDriver
    latest_transaction: Transaction | None
    settings: ProducerSettings

    async def begin(self, transaction: Transaction) -> None: ...
    async def flush_transaction(self) -> None: ...
    def discard_records(self, error: FlyqError) -> None: ...
    def add_consumer(self, source: OffsetSource) -> bool: ...
    def release(self, *, aborted: bool) -> None: ...
    @property
    def has_written(self) -> bool: ...
    @property
    def written_count(self) -> int: ...
    @property
    def buffered_bytes(self) -> int: ...


class Transaction:
    """Records and offsets that are committed together. Create one with `producer.transaction()`, in `async with`.

    Leaving the block flushes and commits. An exception, a cancellation or a failed send aborts the transaction and
    rewinds its consumers to their first uncommitted records.
    """

    def __init__(self, owner: TransactionOwner) -> None:
        self._owner = owner
        self._driver = owner.driver
        self._phase: Literal["new", "open", "flushing", "ended"] = "new"
        self._outcome: Outcome | None = None
        self._error: Exception | None = None
        self._sources: dict[OffsetSource, ChosenOffsets | None] = {}
        self._suspended: list[OffsetSource] = []
        self._calls = 0
        """The send calls in progress."""
        self._calls_ended: asyncio.Event | None = None
        self._unstarted: list[None] = []
        """One item for each send whose coroutine the block has created and not yet awaited."""
        self._abort_requested = False
        self._plainly_committed: set[OffsetSource] = set()
        self._on_outcome: Callable[[], None] | None = None

    @property
    def state(self) -> Literal["open", "committed", "aborted", "unknown"]:
        """The outcome so far. `"unknown"` changes if the producer later learns the outcome of the commit."""
        return self._outcome or ("unknown" if self._phase == "ended" else "open")

    def add_offsets(self, consumer: TransactionalConsumer, offsets: ChosenOffsets | None = None) -> None:
        """Commit a consumer's offsets with this transaction, and rewind the consumer if it aborts.

        Args:
            consumer: A consumer with a `group_id` and `enable_auto_commit=False`.
            offsets: The next offset to read in each partition. The default commits all records that the consumer has
                returned when the block ends, so one transaction must handle all records of a batch.

        Raises:
            UsageError: The transaction is not open, or the consumer has no group, commits automatically, is in `run`
                or another open transaction, or belongs to another cluster.
        """
        self._owner.cluster.check_loop()
        if self._phase != "open":
            raise misuse("add_offsets() must be called inside the transaction's `with` block")
        if not hasattr(consumer, "_offset_source"):
            raise wrong_type("consumer", "a flyq.Consumer", consumer)
        source = consumer._offset_source(self._owner.cluster)
        source.check(offsets)
        if source not in self._sources and len(self._sources) >= MAX_GROUPS_PER_TRANSACTION:
            raise UsageError(f"a transaction can commit the offsets of at most {MAX_GROUPS_PER_TRANSACTION} consumers")
        earlier = self._sources.get(source, {})
        self._sources[source] = None if earlier is None or offsets is None else {**earlier, **offsets}
        try:
            source.join(self, self._owner.settings.transaction_timeout_ms / 1000)
        except UsageError as error:
            del self._sources[source]
            self._fail(error)
            raise
        if self._owner.add_consumer(source) and source.rewind():
            reason = "an earlier transaction aborted before its add_offsets(), so the consumer was rewound only now"
            self._fail(TransactionAborted(reason, {"retriable": True}))

    def abort(self) -> Awaitable[None]:
        """Abort the transaction and rewind its consumers. Leaving the block then commits nothing and raises nothing.

        The abort takes effect at once, and later sends in the block raise `TransactionAborted`. Repeated calls do
        nothing.

        Returns:
            An awaitable for the brokers' confirmation. Awaiting it is optional, because leaving the block waits too.

        Raises:
            UsageError: The block has not been entered, or the transaction has committed or is committing.
        """
        self._owner.cluster.check_loop()
        if self._phase == "new" or (self._phase == "ended" and self._outcome != "aborted"):
            raise misuse("abort() must be called inside the transaction's `with` block")
        self._abort_requested = True
        self._abort(TransactionAborted("abort() was called"))
        return _Confirmation(self)

    @property
    def _is_open(self) -> bool:
        return self._phase in ("open", "flushing")

    async def __aenter__(self) -> Transaction:
        if self._phase != "new":
            raise UsageError("a transaction can be entered only once; call producer.transaction() again")
        await self._owner.begin(self)
        self._phase = "open"
        enclosing_transactions.set((*self._of_other_producers(), self))
        return self

    def _of_other_producers(self) -> tuple[Transaction, ...]:
        return tuple(other for other in enclosing_transactions.get() if other._owner is not self._owner)

    def _not_begun(self) -> None:
        """Rewind the consumers as an abort does, because the block will not handle the records they have returned."""
        if self._phase == "new":
            self._owner.release(aborted=True)

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        enclosing_transactions.set(self._of_other_producers())
        if self._is_open and (error is None or isinstance(error, Exception)):
            await self._check_not_split(error)
        if error is None:
            await (self._wait_for_abort() if self._abort_requested else self._commit())
            return
        missing_topic = isinstance(error, UnknownTopic) and isinstance(self._error, UnknownTopic)
        self._abort(error)
        if isinstance(error, Exception):  # a cancellation does not wait for the brokers
            await self._wait_for_abort()
            # Only the response to the abort shows whether the producer can continue.
            if isinstance(error, FencedProducer | TransactionAborted) or missing_topic:
                raise self._abort_error() from (self._error if isinstance(error, TransactionAborted) else error)

    async def _check_not_split(self, error: BaseException | None) -> None:
        """Raise if this transaction has the output of records that the previous one has committed."""
        if self._owner.has_written or self._owner.buffered_bytes or self._error is not None:
            for source, chosen in self._sources.items():
                if chosen is None and source.is_split():
                    self._abort(UsageError("the records of one poll were divided among transactions"))
                    await self._wait_for_abort()
                    raise await source.undo_split() from error

    # -- sends --------------------------------------------------------------------------------------------

    def _fail(self, error: BaseException) -> None:
        """Record a failed send. The transaction can then only abort, so its other records are not sent."""
        if self._error is None and self._phase != "ended":
            self._error = _as_exception(error)
            asyncio.get_running_loop().call_soon(self._discard_records)  # deferred: the `Sender` may be the caller

    def _send_failed(self, error: BaseException) -> None:
        """Like `_fail`, for an error that a send call is about to raise."""
        # A failure closes the inner producer, so waiting sends get `ClientClosed`. Report the abort to them instead.
        if isinstance(error, ClientClosed) and self._error is not None:
            raise self._abort_error() from None
        self._fail(error)

    def _discard_records(self) -> None:
        if self._phase != "ended":
            self._owner.discard_records(self._abort_error())

    def _call_ended(self) -> None:
        self._calls -= 1
        if not self._calls and self._calls_ended is not None:
            self._calls_ended.set()

    # -- ending -------------------------------------------------------------------------------------------

    async def _commit(self, offsets: Callable[[], PendingOffsets] | None = None) -> None:
        """Flush and commit. `offsets`, called after the flush, returns offsets besides those of `add_offsets`."""
        try:
            await self._flush()
            pending = [] if offsets is None else [offsets()]
            for source, chosen in self._sources.items():
                pending.append(await source.prepare(chosen, sends=self._owner.written_count))
                self._suspended.append(source)
            if self._error is not None:
                raise self._error
        except BaseException as error:
            failed_send = self._error
            self._resume_consumers()
            self._abort(error)
            if not isinstance(error, Exception):
                raise
            await self._wait_for_abort()
            if isinstance(error, UsageError) and self._error is not failed_send:
                raise
            raise self._abort_error() from self._error
        self._end(commit=True, offsets=pending)
        await self._driver.wait(self._owner.cluster.settings.request_timeout_ms / 1000)
        if self._outcome is None:
            raise self._driver.unknown_outcome()
        if self._outcome != "committed":
            raise self._abort_error() from self._error

    async def _flush(self) -> None:
        await asyncio.sleep(0)  # let any send tasks that the block has just created start
        if self._phase == "open":
            self._phase = "flushing"
        if self._unstarted and self._error is None:
            raise misuse(NOT_AWAITED)
        if self._calls:
            self._calls_ended = asyncio.Event()
            await self._calls_ended.wait()
        if self._error is None:
            await self._owner.flush_transaction()
        if self._error is not None:
            raise self._error

    def _abort(self, error: BaseException) -> None:
        """Abort in the background, unless the transaction has ended."""
        if self._is_open:
            self._error = self._error or _as_exception(error)
            self._discard_records()
            self._end(commit=False, offsets=[])

    def _end(self, *, commit: bool, offsets: list[PendingOffsets]) -> None:
        self._phase = "ended"
        if self._owner.has_written or any(pending.request() is not None for pending in offsets):
            self._driver.end(commit=commit, offsets=offsets, on_outcome=self._decided)
            return
        for pending in offsets:
            pending.committed(0)
        self._finish("committed" if commit else "aborted")  # the brokers know nothing of this transaction

    def _decided(self) -> None:
        state = self._driver.state
        assert state.outcome is not None
        if state.outcome != "committed":
            self._error = self._error or state.cause
        self._finish(state.outcome)

    def _finish(self, outcome: Outcome) -> None:
        self._outcome = outcome
        if outcome == "unknown" and (fatal := self._driver.state.fatal) is not None:
            for source in self._suspended:
                source.give_up(fatal)
        else:
            self._resume_consumers()
        self._owner.release(aborted=outcome == "aborted")
        if self._on_outcome is not None:
            self._on_outcome()

    def _resume_consumers(self) -> None:
        while self._suspended:
            self._suspended.pop().resume()

    async def _wait_for_abort(self) -> None:
        await self._driver.wait(self._owner.cluster.settings.close_timeout_ms / 1000)

    def _abort_error(self) -> FlyqError:
        """Return the error for an uncommitted transaction: the producer's fatal error, or else `TransactionAborted`."""
        state = self._driver.state
        if state.fatal is not None:
            return type(state.fatal)(state.fatal.message, state.fatal.details)
        # The brokers' reason, such as a timeout, explains a failed send better than that send's own error.
        cause = state.cause if self._phase == "ended" and self._owner.has_written and state.cause else self._error
        reason = cause.message if isinstance(cause, FlyqError) else repr(cause)
        details = cause.details if isinstance(cause, FlyqError) else {}
        kind = TransactionAbortedByUnknownTopic if isinstance(self._error, UnknownTopic) else TransactionAborted
        return kind(
            f"the transaction of {self._driver.name} was aborted: {reason}",
            {"error": type(cause).__name__, "retriable": is_temporary_cause(self._error)}
            | {name: value for name, value in details.items() if name == "cause"},
        )


class _Confirmation:
    """Waits for the brokers to confirm an abort. Unlike a coroutine, it causes no warning if it is not awaited."""

    def __init__(self, transaction: Transaction) -> None:
        self._transaction = transaction

    def __await__(self) -> Generator[Any, None, None]:
        return self._transaction._wait_for_abort().__await__()


def _as_exception(error: BaseException) -> Exception:
    """Replace a cancellation or an interrupt with `TransactionAborted`, so that the original is not raised twice."""
    return error if isinstance(error, Exception) else TransactionAborted(f"interrupted by {type(error).__name__}")
