"""Calls a store from the relay's event loop, with a timeout that works for every database driver."""

from __future__ import annotations

import asyncio
import contextlib
import sys
from collections.abc import Awaitable, Callable, Iterator
from typing import Any, Protocol, TypeVar

from flyq.host.concurrency.daemon_executor import DaemonExecutor
from flyq.model.errors import FlyqError
from flyq.outbox.store import Store

T = TypeVar("T")

TIMEOUT_SECONDS = 20.0
MAX_ABANDONED_CALLS = 10
"""Each keeps its connection, so without a limit a locked table would use up those of the server."""


def database_error(message: str) -> FlyqError:
    """Return an error that is marked as the database's, because other `FlyqError`s come from the brokers."""
    return FlyqError(message, {"source": "database"})


def failed_side(error: Exception) -> str:
    """Name what raised one of a relay's errors."""
    is_brokers = isinstance(error, FlyqError) and error.details.get("source") != "database"
    return "the FlyQ brokers" if is_brokers else "the database"


class StoreCall(Protocol):
    def __call__(self, method: Callable[..., T], /, *arguments: Any) -> Awaitable[T]: ...


class Database:
    """Makes one call at a time. After a failure, the next call uses a new connection.

    A blocking call cannot be interrupted, so it is abandoned with its thread. It may still complete: its only possible
    effects are to create the identity and to delete published rows.
    """

    def __init__(self, store: Store) -> None:
        self._store = store
        self._lock = asyncio.Lock()
        self._thread = DaemonExecutor(1, "flyq-outbox")
        self._abandoned: set[asyncio.Future[Any]] = set()
        self._must_disconnect = False

    @property
    def failure(self) -> str | None:
        """Why no further call can be made, if so."""
        count = len(self._abandoned)
        return f"{count} database connections do not respond" if count >= MAX_ABANDONED_CALLS else None

    async def call(self, method: Callable[..., T], /, *arguments: Any) -> T:
        """Raises the store's errors, or `FlyqError` after a timeout."""
        async with self._lock:
            if self.failure is not None:
                raise database_error(self.failure)
            if self._must_disconnect:
                await self._run(TIMEOUT_SECONDS, self._store.disconnect)
            self._must_disconnect = True
            result = await self._run(TIMEOUT_SECONDS, method, *arguments)
            self._must_disconnect = False
            return result

    async def aclose(self) -> None:
        with contextlib.suppress(FlyqError, *self._store.errors):
            await self._run(1.0, self._store.disconnect)
        self._thread.shutdown()

    async def _run(self, seconds: float, method: Callable[..., T], *arguments: Any) -> T:
        def untraced() -> T:
            with _without_spans():
                return method(*arguments)

        future: asyncio.Future[T] = (
            asyncio.ensure_future(self._store.call_in_loop(untraced))
            if self._store.is_async
            else asyncio.wrap_future(self._thread.submit(untraced))
        )
        future.add_done_callback(self._ended)
        try:
            await asyncio.wait([future], timeout=seconds)
        finally:
            if not future.done():
                self._abandon(future)
        if not future.done():
            raise database_error(f"the database did not respond within {seconds:g} s")
        return future.result()

    def _abandon(self, future: asyncio.Future[Any]) -> None:
        self._abandoned.add(future)
        if self._store.is_async:
            future.cancel()
        else:
            self._thread.submit(self._store.disconnect)  # Django's connections belong to their thread
            self._thread.shutdown()
            self._thread = DaemonExecutor(1, "flyq-outbox")

    def _ended(self, future: asyncio.Future[Any]) -> None:
        self._abandoned.discard(future)
        if not future.cancelled():
            future.exception()  # otherwise asyncio logs the error of an abandoned call


@contextlib.contextmanager
def _without_spans() -> Iterator[None]:
    """Keep OpenTelemetry's database instrumentations from starting a trace for each poll."""
    utilities = sys.modules.get("opentelemetry.instrumentation.utils")
    with getattr(utilities, "suppress_instrumentation", contextlib.nullcontext)():
        yield
