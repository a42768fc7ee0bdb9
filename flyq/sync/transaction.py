"""A transaction of a synchronous producer."""

from __future__ import annotations

import asyncio
import threading
import weakref
from collections.abc import Callable
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Literal, TypeVar

from flyq.client.arguments import wrong_type
from flyq.client.producer.failures.misuse import ALREADY_OPEN, misuse
from flyq.client.producer.transactions.transaction import ChosenOffsets, enclosing_sync_block
from flyq.client.producer.transactions.transaction import Transaction as AsyncTransaction
from flyq.host.concurrency import threads
from flyq.model.errors import BufferFull, FlyqError, TransactionAborted
from flyq.sync.connection import Connection
from flyq.sync.deadline import Waiter, seconds_left
from flyq.sync.inbox import Inbox
from flyq.sync.wrappers import same_doc

T = TypeVar("T")


class SendGate:
    """Allows sends from any thread only while a transaction is open, and knows the send calls in progress.

    Records are queued for the asyncio producer, so without this gate a record could reach it in a later transaction.
    """

    def __init__(self, inbox: Inbox, refuse: Callable[[], FlyqError]) -> None:
        self.inbox = inbox
        self.block: dict[None, object] = {}
        """A token of the `with` block that is running, from the start of its entry to the end of its exit."""
        self.open: AsyncTransaction | None = None
        self.is_aborted = False
        """Whether the block is still running after its `abort()`."""
        self._refuse = refuse
        self._sending_threads: dict[object, int] = {}

    def send(self, send: Callable[[], T]) -> T:
        token, thread, transaction = object(), threading.get_ident(), None
        try:
            self._sending_threads[token] = thread
            if self.is_aborted:
                raise TransactionAborted("abort() was called, so the rest of the transaction's block cannot send")
            if (transaction := self.open) is None:
                raise self._refuse()
            return send()
        except BaseException as error:
            if transaction is not None and not isinstance(error, BufferFull):
                self.inbox.background.call_soon(partial(transaction._fail, error))
            raise
        finally:
            del self._sending_threads[token]

    async def wait_for_sends(self, thread: int) -> None:
        """Wait for the records sent so far. A send of the waiting `thread` is suspended under a signal handler."""
        while set(self._sending_threads.copy().values()) - {thread}:  # noqa: ASYNC110
            await asyncio.sleep(0.001)
        await asyncio.sleep(0)  # a failed send may have queued its error meanwhile
        await self.inbox.drain()


class _WatchedExit:
    """Notices a `with` statement that ends without running `__exit__`, because a signal handler raised at its start.

    The statement looks the method up before it calls `__enter__`, and drops it when it ends.
    """

    def __init__(self, method: Callable[..., None]) -> None:
        self._method = method

    def __get__(self, transaction: Transaction | None, _: type) -> Callable[..., None]:
        if transaction is None:
            return self._method
        bound = partial(self._method, transaction)
        transaction._statement = weakref.ref(bound)
        return bound


class Transaction:
    """Records and offsets that are committed together. Create one with `producer.transaction()`, in `with`.

    Leaving the block flushes and commits. An exception or a failed send, in any thread, aborts the transaction and
    rewinds its consumers to their first uncommitted records.
    """

    def __init__(self, producer: object, connection: Connection, inner: AsyncTransaction, gate: SendGate) -> None:
        self._producer = producer  # keeps it alive, because it closes when it is garbage collected
        self._connection = connection
        self._inner = inner
        self._gate = gate
        self._token: object = None
        self._statement: Callable[[], object] = lambda: None
        self._watcher: object = None
        self._outer_block: AsyncTransaction | None = None

    @property
    def state(self) -> Literal["open", "committed", "aborted", "unknown"]:
        """The outcome so far. `"unknown"` changes if the producer later learns the outcome of the commit."""
        return self._inner.state

    @same_doc(AsyncTransaction.add_offsets)
    def add_offsets(self, consumer: object, offsets: ChosenOffsets | None = None) -> None:
        inner, start = getattr(consumer, "_inner", None), getattr(consumer, "start", None)
        if inner is None or start is None or not hasattr(inner, "_offset_source"):
            raise wrong_type("consumer", "a flyq.sync.Consumer", consumer)
        start()
        self._connection.run("add_offsets()", self._inner.add_offsets, inner, offsets)

    def abort(self) -> None:
        """Abort the transaction and rewind its consumers. Leaving the block then commits nothing and raises nothing.

        Later sends in the block raise `TransactionAborted`. Repeated calls do nothing.

        Raises:
            UsageError: The block has not been entered, or the transaction has committed or is committing.
        """

        async def abort() -> None:
            await self._inner.abort()

        if self._gate.open is self._inner:
            self._gate.is_aborted = True
        self._connection.run("abort()", abort)

    def __enter__(self) -> Transaction:
        async def begin() -> None:
            await self._gate.wait_for_sends(thread)  # sends of an earlier, aborted transaction may still be in progress
            await self._inner.__aenter__()

        token, thread = object(), threading.get_ident()
        try:
            if self._gate.block.setdefault(None, token) is not token:
                raise misuse(ALREADY_OPEN)
            self._token, self._outer_block = token, enclosing_sync_block.get()
            if (statement := self._statement()) is not None:
                self._watcher = weakref.ref(statement, lambda _: self._abandon(token, KeyboardInterrupt()))
            self._connection.run("beginning the transaction", begin)
            enclosing_sync_block.set(self._inner)
            self._gate.open = self._inner
        except BaseException as error:
            self._abandon(token, error)
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        async def commit(thread: int) -> None:
            await gate.wait_for_sends(thread)
            await self._inner.__aexit__(None, None, None)

        gate = self._gate
        try:
            # No call before the gate is closed.
            aborted = gate.is_aborted
            gate.open, gate.is_aborted = None, False
            enclosing_sync_block.set(self._outer_block)
            if error is None and not aborted:
                self._connection.run("committing the transaction", commit, threading.get_ident())
            elif isinstance(error, Exception):
                self._connection.run("aborting the transaction", self._inner.__aexit__, kind, error, trace)
            else:  # `abort` may have been interrupted before it reached the loop
                self._abandon(self._token, error or TransactionAborted("abort() was called"))
                return
            self._watcher = self._outer_block = None
            del gate.block[None]
        except BaseException as failure:
            self._abandon(self._token, failure)
            raise
        if (callbacks := self._connection.background.callbacks).pending:
            callbacks.wait(seconds_left(), patience=self._connection.close_timeout)

    if not TYPE_CHECKING:
        __exit__ = _WatchedExit(__exit__)

    def _abandon(self, token: object, error: BaseException) -> None:
        """End the block of `token`, if it is running, and abort the transaction unless it has ended."""
        gate, background, waiter = self._gate, self._connection.background, Waiter()

        def abort() -> None:
            self._inner._abort(error)
            self._inner._not_begun()
            waiter.wake()

        if gate.block.get(None) is token:
            background.call_soon(abort)
            # No call until the block is free, so that it cannot stay occupied with its gate closed.
            gate.open, gate.is_aborted, self._watcher = None, False, None
            del gate.block[None]
            # Wait even after a `flyq.sync.timeout`, because a consumer returns buffered records without the loop.
            if not (background.forked or background.stopped or threads.in_loop_thread()):
                waiter.wait(self._connection.close_timeout)
