"""Identifies the thread or task that sends or flushes.

An origin is kept in a context variable, so that a child task or a call of `asyncio.to_thread` finds that of its parent.
"""

from __future__ import annotations

import asyncio
import sys
import threading
from collections.abc import Iterator
from contextvars import ContextVar
from types import FrameType
from typing import NamedTuple, TypeAlias
from weakref import ref

Task: TypeAlias = "asyncio.Task[object]"
Caller: TypeAlias = "Task | threading.Thread"

_POOL_MODULES = ("concurrent.futures.", "multiprocessing.pool", "anyio.", "trio.", "twisted.")
_MAX_ANCESTORS = 16


def current_task() -> Task | None:
    loop = asyncio._get_running_loop()
    return None if loop is None else asyncio.current_task(loop)


class Origin:
    """A thread or task that sends records. It lives as long as a context has it.

    Attributes:
        is_detached: Whether it is a thread that inherited none, and so may send for anyone.
        has_children: Whether a thread or task that inherited it has sent.
        has_sent: Whether it has sent since its last flush.
    """

    __slots__ = ("__weakref__", "_ancestors", "_task", "_thread", "has_children", "has_sent", "is_detached", "key")

    def __init__(self, task: Task | None, parent: Origin | None) -> None:
        self._task = None if task is None else ref(task)
        self._thread = threading.get_ident()
        self.key = ref(self)
        self._ancestors: tuple[ref[Origin], ...] = ()
        self.is_detached = task is None and parent is None
        self.has_children = False
        self.has_sent = False
        if parent is not None:
            self._ancestors = (parent.key, *parent._ancestors[:_MAX_ANCESTORS])

    @property
    def ancestors(self) -> tuple[Origin, ...]:
        """The origins that it has inherited, nearest first."""
        return tuple(origin for key in self._ancestors if (origin := key()) is not None)

    @property
    def task(self) -> Task | None:
        return None if self._task is None else self._task()

    def note_send(self) -> None:
        self.has_sent = True
        if self._ancestors and (parent := self._ancestors[0]()) is not None:
            parent.has_children = True

    def belongs_to(self, task: Task | None) -> bool:
        """Whether this is the origin of `task` or, without one, of the current thread."""
        if self._task is None:
            return task is None and self._thread == threading.get_ident()
        return task is not None and self._task() is task


_context_origin: ContextVar[Origin | None] = ContextVar("flyq_origin", default=None)


def own_origin(task: Task | None) -> Origin:
    """Return the origin of the current task or, without one, the current thread. The first call changes the context."""
    origin = _context_origin.get()
    if origin is None or not origin.belongs_to(task):
        origin = Origin(task, origin)
        _context_origin.set(origin)
    return origin


def sending_origin(task: Task | None) -> Origin:
    """Like `own_origin`, for a record that the caller sends."""
    origin = own_origin(task)
    if not origin.has_sent:
        origin.note_send()
    return origin


class Flusher(NamedTuple):
    """Who calls `flush`.

    Attributes:
        caller: The task, or else the thread.
        own: The caller's origin, if the flush follows sends of its own.
        inherited: The origins that it may flush for, nearest first.
        is_pooled: Whether the caller is a pool's thread, whose next flush may be for another request.
    """

    caller: Caller
    own: Origin | None
    inherited: tuple[Origin, ...]
    is_pooled: bool


def current_flusher(task: Task | None) -> Flusher:
    """Describe the flush of `task` or, without one, of the current thread."""
    from_pool = [] if task else [module.startswith(_POOL_MODULES) for module in _calling_modules()]
    is_pooled = any(from_pool)
    caller = task or threading.current_thread()
    origin = _context_origin.get()
    if origin is None:
        return Flusher(caller, None, (), is_pooled)
    if not origin.belongs_to(task):
        return Flusher(caller, None, (origin, *origin.ancestors), is_pooled)
    # If a pool calls `flush` itself, the thread's sends were earlier jobs.
    is_own = not is_pooled or (origin.has_sent and not from_pool[0])
    return Flusher(caller, origin if is_own else None, origin.ancestors, is_pooled)


def note_flushed(task: Task | None) -> None:
    if (origin := _context_origin.get()) is not None and origin.belongs_to(task):
        origin.has_sent = False


def _calling_modules() -> Iterator[str]:
    """Yield the modules of the current stack, innermost first, except FlyQ's."""
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        if not (module := str(frame.f_globals.get("__name__"))).startswith("flyq."):
            yield module
        frame = frame.f_back
