"""Exit handlers for forked children of `multiprocessing` and Celery, which skip inherited `atexit` ones."""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable
from contextlib import suppress

_PRIORITY = -1000
"""Finalizers run from high to low priority. FlyQ's runs late, because other finalizers may still send records."""


def at_child_exit(handler: Callable[[], None]) -> None:
    """In a fork or forkserver child, call `handler` after the child's target and non-daemon threads have ended."""
    if (celery_signals := sys.modules.get("celery.signals")) is not None:
        # Only a child of the prefork pool sends this, just before it calls `os._exit`. Receivers run in the order of
        # connection, and the application's may still send records, so an inherited receiver is moved to the end.
        shutdown = celery_signals.worker_process_shutdown
        shutdown.disconnect(dispatch_uid=__name__)
        shutdown.connect(lambda **_: handler(), weak=False, dispatch_uid=__name__)
    if "multiprocessing.util" not in sys.modules:
        return
    from multiprocessing import get_start_method, parent_process, util

    def register(_: object = None) -> None:
        if parent_process() is None or get_start_method(allow_none=True) == "spawn":
            return
        if util.is_exiting():
            _start_waiter(handler)
        else:
            util.Finalize(None, _finalize, (handler,), exitpriority=_PRIORITY)

    register()
    # A forkserver child clears its finalizers after importing the main module, so register again after that.
    util.register_after_fork(handler, register)


def _other_threads() -> list[threading.Thread]:
    current = threading.current_thread()
    return [
        thread for thread in threading.enumerate() if thread is not current and not thread.daemon and thread.is_alive()
    ]


def _finalize(handler: Callable[[], None]) -> None:
    if _other_threads():
        with suppress(RuntimeError):  # no thread can start, and an early flush is better than none
            _start_waiter(handler)
            return
    handler()


def _start_waiter(handler: Callable[[], None]) -> None:
    """Call `handler` in a new thread once the other non-daemon threads have ended.

    The main thread cannot wait for them, because some, such as pool workers, end only after the main thread does.
    """
    if any(thread.name == "flyq-exit" for thread in threading.enumerate()):
        return  # two waiters would wait for each other

    def wait() -> None:
        while threads := _other_threads():
            threads[0].join()
        handler()

    threading.Thread(target=wait, name="flyq-exit", daemon=False).start()
