"""Identifies the thread or task that sends a record, so that `raise_errors` can report a failure to it.

An origin is kept in a context variable. A task that only flushes, as under `asyncio.wait_for`, therefore finds the
origin of its creator, and the calls of `asyncio.to_thread` do not share one because they share a thread.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from contextvars import ContextVar
from typing import ClassVar

HandlerScope = Callable[[], object]
"""Stands for consecutive calls of a handler. It returns the current record's position, or None after the last."""


class Origin:
    """The thread or task that creates this object, and the handler's call that it is part of, if any."""

    __slots__ = ("__weakref__", "handler", "owner", "record")

    is_needed: ClassVar[bool] = False
    """Whether the process has created a producer with `raise_errors`. Until then, handlers get no origin."""

    def __init__(self, handler: HandlerScope | None) -> None:
        self.owner = current_owner()
        self.handler = handler
        self.record = None if handler is None else handler()


context_origin: ContextVar[Origin | None] = ContextVar("flyq_origin", default=None)
"""The origin of this thread or task or, until it sends a record, the one that it has inherited."""
forwarded_origin: ContextVar[Origin | None] = ContextVar("flyq_forwarded_origin", default=None)
"""Set while the event loop of `flyq.sync` enqueues another thread's records."""


def current_owner() -> int:
    loop = asyncio._get_running_loop()
    task = None if loop is None else asyncio.current_task(loop)
    return threading.get_ident() if task is None else id(task)


def current_origin() -> Origin:
    """Return the origin of a record that is sent now."""
    if (origin := forwarded_origin.get()) is not None:
        return origin
    origin = context_origin.get()
    if origin is None or origin.owner != current_owner():
        origin = Origin(None if origin is None else origin.handler)
        context_origin.set(origin)
    return origin
