"""The event loop thread that a process's synchronous clients share, with its fork and exit handling.

Callers submit a coroutine function and wait on a lock; only the loop touches asyncio objects. A forked child has no
loop thread: its clients reconnect on a new one. Under gevent, the thread is a greenlet; see `host/green_loop.py`.
"""

from __future__ import annotations

import asyncio
import atexit
import os
import sys
import threading
from asyncio import _get_running_loop
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from functools import partial
from typing import Any, ParamSpec, Protocol, TypeVar

from flyq.client.events import log
from flyq.host import threads
from flyq.host.daemon_executor import DaemonExecutor
from flyq.model.errors import ClientClosed, ClientForked, UsageError
from flyq.sync.call import Call
from flyq.sync.child_exit import at_child_exit
from flyq.sync.deadline import timeout

P = ParamSpec("P")
T = TypeVar("T")

_EXIT_GRACE_SECONDS = 2.0
"""Seconds that interpreter exit may take beyond the longest `close_seconds` of the open clients."""
_UWSGI_HOOKS = "py-call-uwsgi-fork-hooks"


class Closable(Protocol):
    """An object that is closed at interpreter exit."""

    @property
    def close_seconds(self) -> float: ...  # how long `finish` may take

    async def finish(self) -> None: ...  # flushes and closes the object


class Background:
    """The background event loop and its thread. `current()` returns the process's instance.

    Any thread may call `run`, `run_function` and `call_soon`.
    """

    def __init__(self) -> None:
        self.fork_noticed = False
        """A cheaper `forked` for per-record code. It may miss a fork by C code."""
        self._pid = os.getpid()
        self.stopped = False
        self.open_clients: set[Closable] = set()
        self._gevent_thread = threading.get_native_id() if threads.are_greenlets() else None
        created: Future[asyncio.AbstractEventLoop] = Future()
        self._thread = threading.Thread(target=self._run_loop, args=(created,), name="flyq-sync", daemon=True)
        self._thread.start()
        self.loop = created.result()

    @property
    def forked(self) -> bool:
        """Whether the loop belongs to a parent process. C code, such as uWSGI, forks without running Python's hooks."""
        return self.fork_noticed or self._pid != os.getpid()

    # -- calls --------------------------------------------------------------------------------------------

    def check(self) -> None:
        """Check that this thread may block on the loop.

        Raises `ClientClosed` at interpreter exit, `ClientForked` after a fork, and `UsageError` inside an event loop.
        """
        if self.forked:
            raise ClientForked(
                "consumers, transactions and pending deliveries belong to the process that created them; create new "
                "ones after the fork"
            )
        self.check_thread()

    def check_thread(self) -> None:
        """Like `check`, for a caller that has just checked `forked`, which makes a system call."""
        if self.stopped:
            raise ClientClosed("the interpreter is shutting down")
        if _get_running_loop() is not None:
            raise_blocking_in_loop()
        if self._gevent_thread is not None and self._gevent_thread != threading.get_native_id():
            raise UsageError("under gevent, use flyq.sync from greenlets only, not from gevent's native thread pool")

    def run(self, call: Callable[P, Coroutine[Any, Any, T]], *args: P.args, **kwargs: P.kwargs) -> T:
        """Run `call(...)` in the loop and wait for its result. Raises `TimeoutError` if `flyq.sync.timeout` expires."""
        return self.run_cancellable(partial(call, *args, **kwargs), None)

    def run_cancellable(
        self, factory: Callable[[], Coroutine[Any, Any, T]], on_late_result: Callable[[T], None] | None
    ) -> T:
        """Like `run`. A result that arrives after the caller stopped waiting goes to `on_late_result`, in the loop."""
        self.check()
        pending = Call(factory, on_late_result)
        self.call_soon(pending.begin)
        return pending.wait(self.call_soon)

    def run_function(self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Call a plain function in the loop."""

        async def call() -> T:
            return function(*args, **kwargs)

        return self.run_cancellable(call, None)

    def call_soon(self, function: Callable[[], object]) -> None:
        """Schedule a function in the loop, without waiting. Raises `ClientClosed` if the loop is closed."""
        try:
            self.loop.call_soon_threadsafe(function)
        except RuntimeError:
            raise ClientClosed("the interpreter is shutting down; FlyQ's background thread has stopped") from None

    # -- lifecycle ----------------------------------------------------------------------------------------

    def _run_loop(self, created: Future[asyncio.AbstractEventLoop]) -> None:
        try:
            self.loop = threads.new_event_loop()
        except Exception as error:  # for example, no file descriptor is left
            created.set_exception(error)
            return
        self.loop.set_default_executor(DaemonExecutor())
        created.set_result(self.loop)
        try:
            self.loop.run_forever()
            remaining = asyncio.all_tasks(self.loop)
            for task in remaining:
                task.cancel()
            if remaining:
                self.loop.run_until_complete(asyncio.wait(remaining, timeout=_EXIT_GRACE_SECONDS / 2))
        finally:
            self.loop.close()

    def shut_down(self) -> None:
        """Flush and close all clients at interpreter exit, then stop the loop.

        Takes at most the longest `close_seconds` plus `_EXIT_GRACE_SECONDS`.
        """
        clients = list(self.open_clients)
        if clients:
            limit = max(client.close_seconds for client in clients)

            async def finish_all() -> None:
                await asyncio.gather(*(client.finish() for client in clients), return_exceptions=True)

            try:
                with timeout(limit + _EXIT_GRACE_SECONDS / 2):
                    self.run(finish_all)
            except TimeoutError:
                pass
        self.stopped = True
        self.call_soon(self.loop.stop)
        self._thread.join(_EXIT_GRACE_SECONDS / 2)


_current: Background | None = None
_start_lock = threads.ModuleLock()
_inherited: list[Background] = []
"""Loops inherited through forks. This list prevents their garbage collection, which is unsafe while the parent
process still runs them."""


def current() -> Background:
    """Return the process's background loop, starting it on first use."""
    global _current
    with _start_lock.get():
        if _current is not None and _current.forked:
            _after_fork()
        if _current is None:
            _current = Background()
            at_child_exit(_at_exit)
            _warn_in_uwsgi_master()
        if _current.stopped:
            raise ClientClosed("the interpreter is shutting down")
        return _current


def _warn_in_uwsgi_master() -> None:
    """By default, uWSGI copies the GIL as it is. A child hangs if another thread held or awaited it during the fork."""
    uwsgi: Any = sys.modules.get("uwsgi")
    if hasattr(uwsgi, "worker_id") and uwsgi.worker_id() == uwsgi.mule_id() == 0 and _UWSGI_HOOKS not in uwsgi.opt:
        log.warning(
            "a client connected before uWSGI forked its workers, which can make them hang; set %s or lazy-apps",
            _UWSGI_HOOKS,
        )


def raise_blocking_in_loop() -> None:
    """Raise the `UsageError` for a blocking call inside an event loop."""
    raise UsageError(
        "flyq.sync would block the event loop running in this thread; use the asyncio client here: "
        "`async with flyq.connect(...) as client`, or call from a worker thread (asyncio.to_thread)"
    )


def _at_exit() -> None:
    if _current is not None and not _current.stopped and not _current.forked and _get_running_loop() is None:
        _current.shut_down()


def _after_fork() -> None:
    """Reset the state in a forked child, in which the loop does not run."""
    global _current
    if _current is not None:
        _current.fork_noticed = True
        _inherited.append(_current)
        _current = None


atexit.register(_at_exit)
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)
