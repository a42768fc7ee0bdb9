"""Event loops and locks for the client's threads, which are greenlets in a process that gevent has patched."""

from __future__ import annotations

import asyncio
import os
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType

_loop_threads: dict[int, int] = {}
"""The process id by thread id, because a forked child reuses the ids of its parent's threads."""


def are_greenlets() -> bool:
    """Whether gevent has patched `threading`. gunicorn's `--preload` patches only after FlyQ is imported."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("threading"))


def new_event_loop() -> asyncio.AbstractEventLoop:
    """Create the event loop of a background thread. Call this in that thread."""
    if not are_greenlets():
        return asyncio.new_event_loop()
    from flyq.host.concurrency.green_loop import GreenLoop

    return GreenLoop()


@contextmanager
def loop_thread() -> Iterator[None]:
    """Mark this thread as one that runs an event loop of the client, and so must never wait for the application."""
    _loop_threads[threading.get_ident()] = os.getpid()
    try:
        yield
    finally:
        _loop_threads.pop(threading.get_ident(), None)


def in_loop_thread() -> bool:
    """Whether the caller runs inside `loop_thread`, as any finalizer may."""
    pid = _loop_threads.get(threading.get_ident())
    return pid is not None and pid == os.getpid()


def loop_thread_frames() -> list[FrameType]:
    """Return the innermost frame of each native thread that is inside `loop_thread`."""
    return [frame for thread, frame in sys._current_frames().items() if _loop_threads.get(thread) == os.getpid()]


def forward_to_main_greenlet(error: BaseException) -> bool:
    """Pass on a signal handler's exit, because gevent runs handlers in any greenlet. Return whether it was one."""
    if not are_greenlets() or not isinstance(error, KeyboardInterrupt | SystemExit):
        return False
    sys.modules["gevent"].get_hub().handle_system_error(type(error), error, error.__traceback__)
    return True


class ModuleLock:
    """A lock that may be created on import.

    An ordinary one stays locked in a forked child if another thread held it. If it is older than gevent's patches,
    waiting for it also stops the greenlet that holds it.
    """

    def __init__(self) -> None:
        self._locks: dict[tuple[int, bool], threading.Lock] = {}

    def get(self) -> threading.Lock:
        return self._locks.setdefault((os.getpid(), are_greenlets()), threading.Lock())
