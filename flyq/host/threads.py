"""Event loops and locks for the client's threads, which are greenlets in a process that gevent has patched."""

from __future__ import annotations

import asyncio
import os
import sys
import threading


def are_greenlets() -> bool:
    """Whether gevent has patched `threading`. gunicorn's `--preload` patches only after FlyQ is imported."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("threading"))


def new_event_loop() -> asyncio.AbstractEventLoop:
    """Create the event loop of a background thread. Call this in that thread."""
    if not are_greenlets():
        return asyncio.new_event_loop()
    from flyq.host.green_loop import GreenLoop

    return GreenLoop()


class ModuleLock:
    """A lock that may be created on import.

    An ordinary one stays locked in a forked child if another thread held it. If it is older than gevent's patches,
    waiting for it also stops the greenlet that holds it.
    """

    def __init__(self) -> None:
        self._locks: dict[tuple[int, bool], threading.Lock] = {}

    def get(self) -> threading.Lock:
        return self._locks.setdefault((os.getpid(), are_greenlets()), threading.Lock())
