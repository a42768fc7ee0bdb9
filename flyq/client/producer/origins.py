"""Identifies the thread or task that sends a record, so that `raise_errors` can report a failure to it.

An origin is kept in a context variable. A task that only flushes, as under `asyncio.wait_for`, therefore finds the
origin of its creator, and the calls of `asyncio.to_thread` do not share one because they share a thread.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Any, ClassVar, Protocol, TypeVar

T = TypeVar("T")


class HandlerScope(Protocol):
    """Stands for consecutive calls of a handler."""

    def __call__(self) -> object:
        """Return the current record's position, or None after the last."""

    @property
    def started(self) -> float:
        """When the current call began, on `boot_time`, or infinity after the last."""


class Origin:
    """The thread or task that creates this object, and the handler's call that it is part of, if any.

    `caller` is set if it only carries out the call of another thread or task, to which its records belong.
    """

    __slots__ = ("__weakref__", "caller", "handler", "owner", "record")

    is_needed: ClassVar[bool] = False
    """Whether the process has created a producer with `raise_errors`. Until then, handlers get no origin."""

    def __init__(self, handler: HandlerScope | None, caller: Origin | None = None) -> None:
        self.caller: Origin | None = None if caller is None else caller.caller or caller
        self.owner = current_owner()
        self.handler = handler
        self.record = None if handler is None else handler()


context_origin: ContextVar[Origin | None] = ContextVar("flyq_origin", default=None)
"""The origin of this thread or task or, until it sends a record, the one that it has inherited."""


def current_owner() -> int:
    loop = asyncio._get_running_loop()
    task = None if loop is None else asyncio.current_task(loop)
    return threading.get_ident() if task is None else id(task)


def current_origin() -> Origin:
    """Return the origin of a record that is sent now."""
    origin = context_origin.get()
    if origin is None or origin.owner != current_owner():
        origin = Origin(None if origin is None else origin.handler)
        context_origin.set(origin)
    return origin


@contextmanager
def sending_for(caller: Origin | None) -> Iterator[None]:
    """Enclose sends whose records belong to `caller`, if that is given."""
    token = None if caller is None else context_origin.set(Origin(caller.handler, caller))
    try:
        yield
    finally:
        if token is not None:
            with suppress(ValueError):  # the task is being garbage collected, in another context
                context_origin.reset(token)


async def send_for(caller: Origin | None, send: Callable[..., Awaitable[T]], /, *args: Any, **kwargs: Any) -> T:
    """Carry out a call whose records belong to `caller`, which may be another thread or task."""
    if caller is None or (caller is context_origin.get() and caller.owner == current_owner()):
        return await send(*args, **kwargs)
    with sending_for(caller):
        return await send(*args, **kwargs)
