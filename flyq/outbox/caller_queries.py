"""Runs work in the event loop of `flyq.sync`, and its queries in the thread that waits for it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, NamedTuple, TypeVar

from flyq.outbox.database import StoreCall
from flyq.sync.connection import Connection

T = TypeVar("T")


class _Query(NamedTuple):
    run: Callable[[], Any]
    result: asyncio.Future[Any]


class CallerQueries:
    """One piece of work. Only `run` is called in the application's thread."""

    def __init__(self, connection: Connection, work: Callable[[StoreCall], Coroutine[Any, Any, None]]) -> None:
        self._connection = connection
        self._work = work
        self._task: asyncio.Task[None] | None = None
        self._queries: asyncio.Queue[_Query | None] = asyncio.Queue()

    def run(self, what: str) -> None:
        """Run queries until the work has ended. Raises its error, or as any blocking call does, and then cancels it."""
        background = self._connection.background
        try:
            while (query := self._connection.run(what, self._next_query)) is not None:
                try:
                    complete = partial(query.result.set_result, query.run())
                except Exception as error:
                    complete = partial(query.result.set_exception, error)
                background.call_soon(partial(_unless_cancelled, query.result, complete))
        finally:
            background.call_soon(self._cancel)

    async def _next_query(self) -> _Query | None:
        if self._task is None:
            self._task = self._connection.background.spawn(self._work(self._call))
            self._task.add_done_callback(lambda _: self._queries.put_nowait(None))
        if (query := await self._queries.get()) is None:
            self._task.result()
        return query

    async def _call(self, method: Callable[..., T], /, *arguments: Any) -> T:
        result: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self._queries.put_nowait(_Query(partial(method, *arguments), result))
        return await result

    def _cancel(self) -> None:
        if self._task is not None:
            self._task.cancel()


def _unless_cancelled(result: asyncio.Future[Any], complete: Callable[[], None]) -> None:
    if not result.cancelled():
        complete()
