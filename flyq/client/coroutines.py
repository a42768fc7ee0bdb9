"""Awaits an application's callbacks."""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections.abc import Callable, Coroutine
from contextvars import ContextVar, copy_context
from functools import partial
from typing import Any

from flyq.host.concurrency.threads import new_event_loop

_log = logging.getLogger("flyq.client")
_started: set[asyncio.Task[None]] = set()
"""The tasks of `start_returned`, to which an event loop has only weak references."""
_in_callback = ContextVar("flyq_in_callback", default=False)

CANCELLED_OPERATION = "an operation that the callback awaited was cancelled"


async def run_returned(result: object) -> None:
    """Run a coroutine that an asynchronous callback returned without awaiting it, or its work would be skipped.

    Tasks, futures and deliveries are not awaited, because they proceed by themselves.
    """
    while isinstance(result, Coroutine):
        result = await result


async def run_callback(function: Callable[..., Any], *args: Any) -> None:
    """Call a plain function or a coroutine function.

    `CancelledError` propagates only if the calling task is cancelled. If only an operation that the function awaited
    is cancelled, the function counts as failed, and `RuntimeError` is raised.
    """
    try:
        if inspect.isawaitable(result := function(*args)):
            await run_returned(await result)
    except asyncio.CancelledError as error:
        task = asyncio.current_task()
        if task is None or task.cancelling():
            raise
        raise RuntimeError(CANCELLED_OPERATION) from error


def needs_running(result: object) -> bool:
    """Whether a callback's result is a coroutine. Warns of a generator, whose body would be skipped unnoticed."""
    if inspect.isasyncgen(result) or inspect.isgenerator(result):
        _log.warning("the callback %s did not run, because it contains `yield`", result.__qualname__)
    return isinstance(result, Coroutine)


def run_blocking(function: Callable[..., object], *args: Any) -> None:
    """Call a function in a thread without an event loop. A coroutine that it returns runs in a temporary loop."""
    if needs_running(result := function(*args)):
        with asyncio.Runner(loop_factory=new_event_loop) as runner:
            runner.run(run_returned(result))


def start_returned(result: object, description: str) -> None:
    """Run a coroutine that a callback returned to a caller that cannot await it.

    It becomes a task of the running loop, and its failure is logged with `description`. Without a loop, it runs now.
    """
    if (loop := asyncio._get_running_loop()) is None:
        run_blocking(lambda: result)
    elif needs_running(result):
        context = copy_context()
        context.run(_in_callback.set, True)
        task = loop.create_task(run_returned(result), name=description, context=context)
        _started.add(task)
        task.add_done_callback(partial(_report_outcome, result))


def _report_outcome(coroutine: Any, task: asyncio.Task[None]) -> None:
    _started.discard(task)
    if task.cancelled():
        coroutine.close()  # it may not have started
        _log.warning("%s was cancelled before it finished", task.get_name())
    elif (error := task.exception()) is not None:
        _log.error("%s failed", task.get_name(), exc_info=error)


async def wait_for_started(seconds: float | None = None) -> None:
    """Wait for the tasks that `start_returned` has started in this loop so far, unless one of them is the caller."""
    loop = asyncio.get_running_loop()
    tasks = [task for task in _started.copy() if task.get_loop() is loop]
    if tasks and not _in_callback.get():
        _, unfinished = await asyncio.wait(tasks, timeout=seconds)
        if unfinished:
            _log.warning("%d callbacks are still running after %g s", len(unfinished), seconds)
