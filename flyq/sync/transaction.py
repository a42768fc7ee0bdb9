"""A transaction of a synchronous producer."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from functools import partial
from types import TracebackType
from typing import Literal

from flyq.client.arguments import wrong_type
from flyq.client.producer.misuse import ALREADY_OPEN, misuse
from flyq.client.producer.transaction import ChosenOffsets, enclosing_sync_block
from flyq.client.producer.transaction import Transaction as AsyncTransaction
from flyq.model.errors import BufferFull, FlyqError, TransactionAborted
from flyq.sync.deadline import seconds_left
from flyq.sync.delivery import Inbox
from flyq.sync.wrappers import same_doc


class SendGate:
    """Allows sends from any thread only while a transaction is open, and counts the send calls in progress.

    Records are queued for the asyncio producer, so without this gate a record could reach it in a later transaction.
    """

    def __init__(self, refuse: Callable[[], FlyqError]) -> None:
        self.is_aborted = False
        """Whether the block is still running after its `abort()`."""
        self._refuse = refuse
        self.in_use = threading.Lock()
        """Held from the start of a transaction's block to its end."""
        self._changed = threading.Condition()
        self._on_failure: Callable[[BaseException], None] | None = None
        self._is_open = False
        self._calls = 0

    def open(self, on_failure: Callable[[BaseException], None]) -> None:
        self._on_failure, self._is_open, self.is_aborted = on_failure, True, False

    def close(self) -> None:
        with self._changed:
            self._is_open = False

    def wait_for_sends(self) -> None:
        limit = seconds_left()
        with self._changed:
            if not self._changed.wait_for(lambda: not self._calls, None if limit < 0 else limit):
                raise TimeoutError("another thread's send did not return within the flyq.sync.timeout")

    def __enter__(self) -> None:
        with self._changed:
            if self.is_aborted:
                raise TransactionAborted("abort() was called, so the rest of the transaction's block cannot send")
            if not self._is_open:
                raise self._refuse()
            self._calls += 1

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            if error is not None and not isinstance(error, BufferFull) and self._on_failure is not None:
                self._on_failure(error)
        finally:
            with self._changed:
                self._calls -= 1
                if not self._is_open:
                    self._changed.notify_all()


class Transaction:
    """Records and offsets that are committed together. Create one with `producer.transaction()`, in `with`.

    Leaving the block flushes and commits. An exception or a failed send, in any thread, aborts the transaction and
    rewinds its consumers to their first uncommitted records.
    """

    def __init__(self, inner: AsyncTransaction, inbox: Inbox, gate: SendGate) -> None:
        self._inner = inner
        self._inbox = inbox
        self._background = inbox.background
        self._gate = gate
        self._is_entered = False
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
        self._background.run_function(self._inner.add_offsets, inner, offsets)

    def abort(self) -> None:
        """Abort the transaction and rewind its consumers. Leaving the block then commits nothing and raises nothing.

        Later sends in the block raise `TransactionAborted`. Repeated calls do nothing.

        Raises:
            UsageError: The block has not been entered, or the transaction has committed or is committing.
        """

        async def abort() -> None:
            await self._inner.abort()

        if self._is_entered:
            self._gate.is_aborted = True
        self._background.run(abort)

    def __enter__(self) -> Transaction:
        if not self._gate.in_use.acquire(blocking=False):
            raise misuse(ALREADY_OPEN)
        try:
            self._gate.wait_for_sends()  # sends of an earlier, aborted transaction may still be in progress
            self._background.run_cancellable(self._begin, lambda _: self._inner._abort(TimeoutError()))
        except BaseException:
            try:
                self._call_after_interruption(self._inner._not_begun)
            finally:
                self._gate.in_use.release()
            raise
        self._gate.open(lambda error: self._background.call_soon(partial(self._inner._fail, error)))
        self._is_entered, self._outer_block = True, enclosing_sync_block.get()
        enclosing_sync_block.set(self._inner)
        return self

    async def _begin(self) -> None:
        await self._inbox.drain()
        await self._inner.__aenter__()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._gate.close()
        aborted, self._gate.is_aborted, self._is_entered = self._gate.is_aborted, False, False
        enclosing_sync_block.set(self._outer_block)
        self._outer_block = None
        try:
            if error is None and aborted:  # `abort` may have been interrupted before it reached the loop
                self._abort(TransactionAborted("abort() was called"))
            elif error is None:
                self._gate.wait_for_sends()
                self._background.run(self._commit)
            elif isinstance(error, Exception):
                self._background.run(self._inner.__aexit__, kind, error, trace)
            else:
                self._abort(error)
        except BaseException as failure:
            self._abort(failure)  # if interrupted, the commit or abort above may not have started
            raise
        finally:
            self._gate.in_use.release()

    async def _commit(self) -> None:
        await self._inbox.drain()
        await self._inner.__aexit__(None, None, None)

    def _abort(self, error: BaseException) -> None:
        self._call_after_interruption(partial(self._inner._abort, error))

    def _call_after_interruption(self, function: Callable[[], None]) -> None:
        """Call a function that may rewind consumers in the loop, even if the `flyq.sync.timeout` has expired.

        This waits for the call, because a consumer returns buffered records without the loop.
        """
        if self._background.forked:
            return
        called = threading.Event()
        self._background.call_soon(function)
        self._background.call_soon(called.set)
        if asyncio._get_running_loop() is not self._background.loop:
            called.wait(self._inner._owner.cluster.settings.close_timeout_ms / 1000)
