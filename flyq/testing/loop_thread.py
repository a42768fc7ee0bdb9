"""Runs a server on a private event loop, so that it keeps responding while a test blocks."""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from contextlib import AbstractAsyncContextManager
from typing import Any, Generic, TypeVar

from flyq.host.clock import boot_time
from flyq.model.errors import UsageError

S = TypeVar("S")
T = TypeVar("T")


class _EventLoop(asyncio.SelectorEventLoop):
    """Ignores the application's event loop policy, and runs its timers while a test mocks `time.monotonic`."""

    def time(self) -> float:
        return boot_time()


class LoopThread(Generic[S]):
    """Keeps the context manager that `server` returns open in a new thread. Use it with `with` or `async with`."""

    def __init__(self, server: Callable[[], AbstractAsyncContextManager[S]]) -> None:
        self._server = server
        self._task: asyncio.Task[None] | None = None

    def __enter__(self) -> S:
        self._start()
        try:
            return self._started.result()
        except BaseException:
            self.__exit__()
            raise

    def __exit__(self, *exception: object) -> None:
        self._request_stop()
        self._thread.join()
        self._stopped.result()

    async def __aenter__(self) -> S:
        self._start()
        try:
            return await asyncio.wrap_future(self._started)
        except BaseException:
            await self.__aexit__()
            raise

    async def __aexit__(self, *exception: object) -> None:
        self._request_stop()
        try:
            await asyncio.wrap_future(self._stopped)
        finally:
            self._thread.join()

    def submit(self, work: Coroutine[Any, Any, T]) -> Future[T]:
        """Run `work` on the loop. Raises `UsageError` outside the `with` block."""
        if self._task is None:
            work.close()
            raise UsageError("the test broker is not running; use it inside its `with` or `async with` block")
        return asyncio.run_coroutine_threadsafe(work, self._task.get_loop())

    def _start(self) -> None:
        if self._task is not None:
            raise UsageError("the test broker is already running")
        self._started: Future[S] = Future()
        self._stopped: Future[None] = Future()
        for future in (self._started, self._stopped):
            future.set_running_or_notify_cancel()  # so that cancelling a task that awaits the future leaves it intact
        self._stop = asyncio.Event()
        loop = _EventLoop()
        self._task = loop.create_task(self._serve())
        self._thread = threading.Thread(target=self._run, args=(self._task,), name="flyq-testing", daemon=True)
        self._thread.start()

    def _request_stop(self) -> None:
        """Stop the server once it has started. Cancelling a start in progress could leak file descriptors."""
        task, self._task = self._task, None
        if task is not None:
            with contextlib.suppress(RuntimeError):  # the loop is closed after a failed start
                task.get_loop().call_soon_threadsafe(self._stop.set)

    async def _serve(self) -> None:
        async with self._server() as server:
            self._started.set_result(server)
            await self._stop.wait()

    def _run(self, task: asyncio.Task[None]) -> None:
        try:
            with asyncio.Runner(loop_factory=task.get_loop):
                task.get_loop().run_until_complete(task)
        except BaseException as error:
            (self._stopped if self._started.done() else self._started).set_exception(error)
        if not self._stopped.done():
            self._stopped.set_result(None)
