"""Sends a transactional producer's init, commit and abort requests to any broker, retrying in the background."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Protocol

from flyq.client.cluster.cluster import Cluster
from flyq.client.cluster.connection import Connection
from flyq.client.producer.sequences import Identity
from flyq.client.producer.transactions.state import TransactionState, is_temporary
from flyq.host.concurrency.tasks import start_loop
from flyq.model.errors import (
    ClientClosed,
    FlyqError,
    OffsetConflict,
    OutcomeUnknown,
    RequestTimedOut,
    TransactionNotReady,
)
from flyq.model.messages.core import Message
from flyq.model.messages.offset import OffsetCommitRequest
from flyq.model.messages.transaction import EndTransactionRequest, InitTransactionsRequest, TransactionResponse
from flyq.protocol import apis

_RETRY_SECONDS = 1.0
"""The initial timeout, after which a request is sent to another broker. It doubles up to three times."""


class PendingOffsets(Protocol):
    """The offsets of one consumer in a commit."""

    def request(self) -> OffsetCommitRequest | None:
        """Return the offsets, or None if there are none."""

    async def resolve_conflict(self) -> bool:
        """Handle an `OffsetConflict`. Return True if this consumer's own commit caused it, so a retry can succeed."""

    def committed(self, index: int) -> None:
        """Record that the offsets were committed at this Raft index."""


class TransactionDriver:
    """Initializes a transactional id and ends its transactions. `state` has the results."""

    def __init__(self, cluster: Cluster, transactional_id: bytes, transaction_timeout_ms: int) -> None:
        self.name = repr(transactional_id.decode(errors="backslashreplace"))
        self.state = TransactionState(self.name)
        self.awaited_topic = ""
        """If set, the first `ready` waits for the predecessor's markers only in this topic (T2)."""
        self._cluster = cluster
        self._id = transactional_id
        self._transaction_timeout_ms = transaction_timeout_ms
        self._offsets: Sequence[PendingOffsets] = ()
        self._on_outcome: Callable[[], None] | None = None
        self._task: asyncio.Task[None] | None = None
        self._connection: Connection | None = None
        self._failed_brokers: set[int] = set()
        self._last_error: FlyqError | None = None

    async def ready(self, seconds: float) -> Identity:
        """Return the producer ID and epoch for the next transaction. Wait at most `seconds` for earlier requests."""
        self._start()
        await self.wait(seconds)
        state = self.state
        if state.fatal is not None:
            raise type(state.fatal)(state.fatal.message, state.fatal.details)
        if state.request is None:
            assert state.identity is not None
            return state.identity
        if state.outcome is None:
            raise self.unknown_outcome()
        if self._task is None and self._last_error is not None:
            raise self._last_error
        raise RequestTimedOut(f"transactional id {self.name} is not ready after {seconds:g} s{self._last_failure()}")

    def end(self, *, commit: bool, offsets: Sequence[PendingOffsets], on_outcome: Callable[[], None]) -> None:
        """Start to commit or abort. `on_outcome` is called once, when `state.outcome` is set."""
        self.state.end(commit=commit)
        self._offsets, self._on_outcome, self._last_error = offsets, on_outcome, None
        self._report_outcome()
        self._start()

    async def wait(self, seconds: float | None) -> None:
        """Wait at most `seconds` for the requests in progress. They continue after a timeout or cancellation."""
        if self._task is not None:
            await asyncio.wait([self._task], timeout=seconds)

    def unknown_outcome(self) -> OutcomeUnknown:
        """Return the error for a commit that is still being retried."""
        return OutcomeUnknown(
            f"transactional id {self.name}: the commit is not confirmed and may have been applied"
            f"{self._last_failure()}. The producer keeps retrying it, and begins no transaction meanwhile",
            {"outcome": "unknown"},
        )

    def stop(self) -> None:
        """Send no more requests, because the producer is closing."""
        if self._task is not None:
            self._task.cancel()
            self.state.failed(RequestTimedOut())  # a request may be in flight
        self.state.stop(ClientClosed("the producer is closed"))
        self._report_outcome()

    def _last_failure(self) -> str:
        return self._cluster.explain("", self._last_error)

    def _start(self) -> None:
        if self._task is None and self.state.request is not None:
            self._task = self._cluster.own(start_loop("flyq-transaction", self._run, on_failure=self._fail))

    def _fail(self, error: FlyqError) -> None:
        if self.state.request is not None:
            self.state.failed(RequestTimedOut())  # the request may have been sent
        self.state.stop(error)
        self._report_outcome()

    def _report_outcome(self) -> None:
        if self.state.outcome is not None and self._on_outcome is not None:
            callback, self._on_outcome, self._offsets = self._on_outcome, None, ()
            callback()

    async def _run(self) -> None:
        attempts = 0
        try:
            while (request := self.state.request) is not None:
                try:
                    response = await self._send(_RETRY_SECONDS * 2 ** min(attempts, 3))
                except FlyqError as error:
                    self._last_error = error
                    if isinstance(error, OffsetConflict) and await self._resolve_conflicts():
                        continue
                    if not self.state.failed(error):
                        return
                    self._report_outcome()
                    attempts += is_temporary(error)
                    # A broker returns `TransactionNotReady` if a request may be a delayed copy. It accepts a request
                    # sent after that response on the same connection, so the first retry needs no delay (T1).
                    if is_temporary(error) and (attempts > 1 or not isinstance(error, TransactionNotReady)):
                        await asyncio.sleep(self._cluster.backoff.delay(attempts))
                else:
                    self.state.succeeded(Identity(response.producer_id, response.producer_epoch))
                    self._failed_brokers.clear()
                    for offsets in self._offsets if request == "commit" else ():
                        offsets.committed(response.index)
        finally:
            self._task = None
            self._report_outcome()

    async def _resolve_conflicts(self) -> bool:
        with suppress(FlyqError):
            return any([await offsets.resolve_conflict() for offsets in self._offsets])
        return False

    async def _send(self, seconds: float) -> TransactionResponse:
        """Send the request once, to one broker, because `state` must be told of every attempt that gets no response."""
        connection = self._connection
        if connection is None or connection.is_closed or connection.is_closing:
            connection = self._connection = await self._cluster.any_connection(frozenset(self._failed_brokers))
        hello = connection.hello
        api = apis.INIT_TRANSACTIONS if self.state.request == "init" else apis.END_TRANSACTION
        try:
            seconds = min(seconds, self._cluster.settings.request_timeout_ms / 1000)
            response, _ = await self._cluster.request(
                connection, api, self._message(), TransactionResponse, timeout=seconds
            )
        except FlyqError as error:
            if not isinstance(error, TransactionNotReady | OffsetConflict):
                self._connection = None
                self._failed_brokers.add(hello.broker_id)
            raise
        return response

    def _message(self) -> Message:
        state = self.state
        if state.request == "init":
            init = InitTransactionsRequest(self._id, self._transaction_timeout_ms, *(state.identity or ()))
            init.awaited_topic = self.awaited_topic
            return init
        assert state.identity is not None
        commit = state.request == "commit"
        offsets = [request for pending in self._offsets if commit and (request := pending.request()) is not None]
        return EndTransactionRequest(self._id, *state.identity, commit=commit, offsets=offsets)
