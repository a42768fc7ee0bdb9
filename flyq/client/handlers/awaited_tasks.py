"""Finds out who waits for a task, and whether anyone has taken its error. asyncio has no public way to ask."""

from __future__ import annotations

import asyncio
from functools import partial
from inspect import isfunction
from typing import Any

_MAX_DEPTH = 32


def has_unretrieved_error(task: asyncio.Task[Any]) -> bool:
    """Whether the task has ended, and may have an exception that nothing has retrieved. True if that is not known."""
    return task.done() and not task.cancelled() and getattr(task, "_log_traceback", True)


def is_awaited_only_by(task: asyncio.Task[Any], owner: asyncio.Task[Any]) -> bool:
    """Whether only `owner` waits for `task`, directly or through other tasks. False if that is not known."""
    future: Any = task
    for _ in range(_MAX_DEPTH):
        if future is owner:
            return True
        callbacks = getattr(future, "_callbacks", None) or []
        if len(callbacks) != 1:
            return False
        future = _woken_by(callbacks[0][0])
    return False


def _woken_by(callback: Any) -> object:
    """Return the task or future to which a done callback of asyncio passes the result."""
    if isinstance(callback, partial):  # `wait_for` in Python 3.11
        return next(iter(callback.args), None)
    if isfunction(callback):  # `gather`
        cells = dict(zip(callback.__code__.co_freevars, callback.__closure__ or (), strict=True))
        return cells["outer"].cell_contents if callback.__module__ == "asyncio.tasks" and "outer" in cells else None
    receiver = getattr(callback, "__self__", None)
    return getattr(receiver, "_parent_task", None) if isinstance(receiver, asyncio.TaskGroup) else receiver
