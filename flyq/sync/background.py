"""Starts a process's background threads on first use, again after a fork, and stops them when the process exits."""

from __future__ import annotations

import asyncio
import atexit
import math
import os
import sys
import threading
from collections.abc import Awaitable, Callable
from typing import Any

from flyq.client.events import log
from flyq.client.interruptions import has_program_failed
from flyq.client.producer.failures.exit_status import watch_exit
from flyq.host.concurrency import threads
from flyq.host.concurrency.daemon_executor import DaemonExecutor
from flyq.model.errors import ClientClosed
from flyq.sync.boundary import STOP_SECONDS, Background, Call
from flyq.sync.callbacks import Callbacks
from flyq.sync.connection import Connection, open_connections
from flyq.sync.deadline import Waiter, limit_each_wait
from flyq.sync.flush_watch import FlushWatch
from flyq.sync.log_locks import prepare_to_wait

_DEFAULT_CLOSE_SECONDS = 5.0
_UWSGI_HOOKS = "py-call-uwsgi-fork-hooks"

_by_process: dict[int, Background] = {}
_starting: dict[int, Callbacks] = {}
"""Takes the log records of a loop that is not in `_by_process` yet."""
_inherited: list[Background] = []
"""The loops of parent processes. Their finalizers must not run while a parent still uses their connections."""


def current() -> Background:
    """Return the process's background loop, starting it on first use."""
    if os.getpid() not in _by_process and not sys.is_finalizing():
        # Registered first, because an interrupted call may leave the thread running.
        atexit.register(_ExitHandler(closes=bool(vars(threading).get("_SHUTTING_DOWN"))))
        watch_exit(_shut_down)
        started = Waiter()
        errors: list[Exception] = []
        callbacks = _starting[os.getpid()] = Callbacks()
        prepare_to_wait(_defer_log)
        threading.Thread(target=_run, args=(callbacks, started, errors), name="flyq-sync", daemon=True).start()
        started.wait(-1)
        if errors:
            raise errors.pop()
        _warn_in_uwsgi_master()
    if (background := running()) is None:
        raise ClientClosed("the interpreter is shutting down")
    return background


def _run(callbacks: Callbacks, started: Waiter, errors: list[Exception]) -> None:
    with threads.loop_thread():
        try:
            background = Background(_new_loop(), callbacks, _defer_log)
            callbacks.thread.start()
            registered = _by_process.setdefault(os.getpid(), background)
        except Exception as error:  # for example, no file descriptor is left
            errors.append(error)
            return
        finally:
            _starting.pop(os.getpid(), None)
            started.wake()
        if registered is background:
            background.serve()
        else:  # another thread started a loop at the same time
            callbacks.stop()
        background.loop.close()


def _new_loop() -> asyncio.AbstractEventLoop:
    loop = threads.new_event_loop()
    workers = DaemonExecutor()
    workers.start_worker()  # Python 3.12.0 to 3.12.2 start no thread once the main thread has ended
    loop.set_default_executor(workers)
    return loop


def running() -> Background | None:
    """Return the process's background loop, if it has started and not stopped."""
    background = _by_process.get(os.getpid())
    return None if background is None or background.stopped else background


def _defer_log(handle: Callable[[], object]) -> bool:
    """Queue the handling of a log record for the callback thread, if there is one."""
    callbacks = getattr(running(), "callbacks", None) or _starting.get(os.getpid())
    if callbacks is not None:
        callbacks.submit(handle, is_callback=False, is_report=True)
    return callbacks is not None


def _warn_in_uwsgi_master() -> None:
    """By default, uWSGI copies the GIL as it is. A child hangs if another thread held or awaited it during the fork."""
    uwsgi: Any = sys.modules.get("uwsgi")
    if hasattr(uwsgi, "worker_id") and uwsgi.worker_id() == uwsgi.mule_id() == 0 and _UWSGI_HOOKS not in uwsgi.opt:
        message = "a client connected before uWSGI forked its workers, which can make them hang or crash"
        log.warning("%s; set %s or lazy-apps", message, _UWSGI_HOOKS)


class _ExitHandler:
    """Flushes in its turn among the exit handlers, and closes after the last one, so that all of them can send.

    `atexit` does not call a handler that is registered during the exit. It drops it after calling the others, while
    daemon threads still run. Only such a handler closes, because `multiprocessing` also drops those of a new child.
    """

    def __init__(self, *, closes: bool) -> None:
        self._pid, self._closes = os.getpid(), closes

    def __call__(self) -> None:
        if self._pid == os.getpid():
            atexit.register(_ExitHandler(closes=True))
            limit_each_wait(_for_all_clients(Connection.flush_at_exit))

    def __del__(self) -> None:
        if self._closes and self._pid == os.getpid():
            watch_exit()  # again, because an exit handler may have replaced `sys.stderr`
            _shut_down()


def _for_all_clients(method: Callable[[Connection], Awaitable[None]]) -> float:
    """Call the method, and wait for the callbacks. Return the longest `close_timeout`."""

    async def call() -> None:
        await asyncio.gather(*map(method, clients), return_exceptions=True)

    def interrupt() -> None:
        for client in clients:
            for flush in client.final_flushes:
                flush.is_interrupted = True

    background = running()
    clients = [each for each in open_connections.copy() if each.background is background]
    seconds = max(STOP_SECONDS, *([client.close_timeout for client in clients] or [_DEFAULT_CLOSE_SECONDS]))
    if background is not None:
        if has_program_failed():
            interrupt()
        try:
            Call(background, call, "exit").run(
                max((each.close_seconds for each in clients), default=0) + STOP_SECONDS,
                since=FlushWatch([inbox for each in clients for inbox in each.inboxes]).active_at,
            )
        except BaseException:
            interrupt()
            raise
        background.callbacks.wait(-1, patience=seconds)
    return seconds


def _shut_down() -> None:
    """Flush and close all clients, then stop the threads."""
    limit_each_wait(math.inf)
    _for_all_clients(Connection.finish)
    if (background := running()) is not None:
        background.stopped = True
        background.loop.call_soon_threadsafe(background.loop.stop)
        background.callbacks.stop()
        for thread in (background.thread, background.callbacks.thread):
            thread.join(STOP_SECONDS)
        if count := len(background.callbacks.pending):  # not logged, because the blocked thread may hold a handler
            print(f"flyq.sync: {count} callbacks did not finish, because one of them is blocked", file=sys.stderr)


def _after_fork() -> None:
    while _by_process:
        _inherited.append(_by_process.popitem()[1])
        _inherited[-1].fork_noticed = True


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)
