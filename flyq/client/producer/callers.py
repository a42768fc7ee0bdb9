"""Identifies the task or thread that sends a record, so that its flush can tell its own failures from others."""

from __future__ import annotations

import asyncio
import threading
from asyncio import _get_running_loop
from contextvars import ContextVar, copy_context
from typing import Any, TypeAlias
from weakref import ref

from flyq.host import raw

Caller: TypeAlias = "ref[asyncio.Task[Any] | threading.Thread]"

acting_for: ContextVar[Caller | None] = ContextVar("flyq_acting_for", default=None)
"""A task that sends for a waiting thread sets this before anything else."""

_latest_context: object = None
_latest_caller: Any = None


def current_caller() -> Any:
    """Return the `Caller`. Each task and thread has its own context, so the result lasts until that changes."""
    global _latest_context, _latest_caller
    if raw.is_marked_context(_latest_context):
        return _latest_caller
    caller = raw.context_value(acting_for) or ref(current_task() or threading.current_thread())
    if (context := raw.context_mark()) is None:
        copy_context()  # a thread has no context until it uses one
        context = raw.context_mark()
    _latest_context, _latest_caller = context, caller
    return caller


def current_task() -> Any:
    """Return the running `asyncio.Task`, or None."""
    loop = _get_running_loop()
    return None if loop is None else asyncio.current_task(loop)
