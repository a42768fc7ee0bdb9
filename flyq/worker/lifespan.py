"""`--lifespan`: an application's context manager that encloses the handlers of one process.

A plain one is entered while the event loop is stopped, because it may block or use Django's ORM. An asynchronous one
gets a task of its own on the handlers' loop, because a task group must be entered and left by the same task.
"""

from __future__ import annotations

import asyncio
import inspect
import os
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import AbstractAsyncContextManager, AbstractContextManager, contextmanager
from contextvars import Context, copy_context
from random import Random
from typing import Any, cast

from flyq.client.handlers.failure import describe
from flyq.client.handlers.outages import Outage
from flyq.client.handlers.verdict import is_caused_by
from flyq.client.retry import Retry
from flyq.host.clock import boot_time
from flyq.model.errors import FlyqError, UsageError
from flyq.worker.importing import import_object
from flyq.worker.options import log

_DECORATORS = "decorate a generator function with @contextlib.contextmanager or @contextlib.asynccontextmanager"


class Lifespan:
    """Imports the object that `reference` names. `retry` says which errors are outages. Raises `FlyqError`.

    Attributes:
        state: What the context manager has yielded.
    """

    def __init__(self, reference: str, retry: Retry) -> None:
        self._retry = retry
        self.state: Any = None
        self._name = f"--lifespan {reference}"
        self._found = import_object("--lifespan", reference)
        if not (callable(self._found) or _is_context_manager(self._found)):
            raise UsageError(f"{self._name} is neither a context manager nor a function that returns one")

    def bind(self, handler: Callable[..., Any], is_async: bool) -> Callable[..., Any]:
        """Return a handler that passes `state` to this one."""

        async def call_async(record: Any, **arguments: Any) -> Any:
            return await handler(record, state=self.state, **arguments)

        def call_plain(record: Any, **arguments: Any) -> Any:
            return handler(record, state=self.state, **arguments)

        return call_async if is_async else call_plain

    @contextmanager
    def entered(self, loop: asyncio.AbstractEventLoop, on_interrupted: Callable[[], None]) -> Iterator[None]:
        """Enclose the handlers, while `loop` is not running. Raises `FlyqError`.

        The context manager never sees the block's exception, which would skip any code after a bare `yield`.
        `on_interrupted` is called if an asynchronous one ends early, as when a task of its task group fails.
        """
        manager = self._enter_after_outage(loop, on_interrupted)
        pid, has_failed = os.getpid(), False
        try:
            yield
        except BaseException as error:
            has_failed = isinstance(error, FlyqError)
            raise
        finally:
            if os.getpid() == pid:  # a fork must not close its parent's connections
                self._exit(manager, has_failed)

    def _enter_after_outage(
        self, loop: asyncio.AbstractEventLoop, on_interrupted: Callable[[], None]
    ) -> AbstractContextManager[Any]:
        """Any process may start during an outage, because it may replace another."""
        outage = None
        while True:
            try:
                return self._enter(loop, on_interrupted)
            except _NoContextManager as error:
                raise UsageError(f"{self._name} returned {error}, not a context manager; {_DECORATORS}") from None
            except (Exception, asyncio.CancelledError) as error:
                outage = outage or Outage(boot_time() + self._retry._outage_seconds)
                if (delay := self._delay_after(error, outage)) is None:
                    raise self._reported("at start-up", error) from None
                log.warning("%s waits for an outage to end: %s", self._name, describe(error).summary)
            time.sleep(delay)

    def _delay_after(self, error: BaseException, outage: Outage) -> float | None:
        # Most context managers can be entered only once, so each try needs a new one.
        if _is_context_manager(self._found) or not is_caused_by(error, self._retry.outage_on):
            return None
        outage.failures += 1
        return outage.schedule(self._retry.pause(outage.failures, Random()), boot_time())

    def _enter(
        self, loop: asyncio.AbstractEventLoop, on_interrupted: Callable[[], None]
    ) -> AbstractContextManager[Any]:
        manager: Any = loop.run_until_complete(self._create())
        if not _is_context_manager(manager):
            if inspect.iscoroutine(manager):
                manager.close()
            raise _NoContextManager(type(manager).__name__)
        if isinstance(manager, AbstractAsyncContextManager):
            manager = _InTask(manager, loop, on_interrupted)
        self.state = manager.__enter__()
        return cast(AbstractContextManager[Any], manager)

    async def _create(self) -> Any:
        """A coroutine, because classes such as `aiohttp.ClientSession` need a running loop."""
        return self._found if _is_context_manager(self._found) else self._found()

    def _exit(self, manager: AbstractContextManager[Any], has_failed: bool) -> None:
        try:
            manager.__exit__(None, None, None)
        except (Exception, asyncio.CancelledError) as error:
            reported = self._reported("after start-up", error)
            if not has_failed:  # otherwise the worker's own error decides the exit code
                raise reported from None

    def _reported(self, when: str, error: BaseException) -> FlyqError:
        traceback.print_exception(error)
        return FlyqError(f"{self._name} failed {when}: {describe(error).summary}")


class _NoContextManager(Exception):
    """Names the type of what the function has returned instead."""


def _is_context_manager(value: object) -> bool:
    return isinstance(value, AbstractContextManager | AbstractAsyncContextManager)


class _InTask:
    """The plain form of an asynchronous context manager. The caller gets the context variables that it sets."""

    def __init__(
        self,
        manager: AbstractAsyncContextManager[Any],
        loop: asyncio.AbstractEventLoop,
        on_interrupted: Callable[[], None],
    ) -> None:
        self._loop = loop
        self._entered: asyncio.Future[tuple[Any, Context]] = loop.create_future()
        self._may_exit = asyncio.Event()
        self._task = loop.create_task(self._hold(manager, on_interrupted), name="flyq-lifespan")
        # The caller gets a `SystemExit` directly from the loop, so asyncio must not log it as never retrieved.
        self._task.add_done_callback(lambda task: task.cancelled() or task.exception())

    async def _hold(self, manager: AbstractAsyncContextManager[Any], on_interrupted: Callable[[], None]) -> None:
        self._entered.set_result((await manager.__aenter__(), copy_context()))
        try:
            await self._may_exit.wait()
        except asyncio.CancelledError as error:
            on_interrupted()
            # A task group or a cancel scope expects its own cancellation, and replaces it with the cause.
            await manager.__aexit__(type(error), error, error.__traceback__)
            raise
        await manager.__aexit__(None, None, None)

    def __enter__(self) -> Any:
        outcomes: list[asyncio.Future[Any]] = [self._entered, self._task]
        self._loop.run_until_complete(asyncio.wait(outcomes, return_when=asyncio.FIRST_COMPLETED))
        if self._task.done():
            self._task.result()
        state, context = self._entered.result()
        for variable, value in context.items():
            variable.set(value)
        return state

    def __exit__(self, *_: object) -> None:
        self._may_exit.set()
        self._loop.run_until_complete(self._task)
