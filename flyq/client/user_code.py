"""Invokes application callbacks: record handlers and rebalance listeners."""

from __future__ import annotations

import asyncio
import inspect
import os
import traceback
from collections.abc import Awaitable, Callable
from concurrent.futures import Executor
from functools import partial
from typing import Any

from flyq.client.coroutines import run_returned
from flyq.client.producer.misuse import misuse
from flyq.model.errors import UsageError

_GENERATOR = "the handler must not be a generator function, because a call would not run its body"


class ExecutorFailed(Exception):
    """The executor could not run the function: it is shut down or broken, or could not pickle the call."""


def refuse_generator(handler: Callable[..., Any]) -> Callable[..., Any]:
    """Raise `UsageError` for a generator function, and otherwise return the handler to call.

    A decorator may or may not run the generator that it wraps, so its results are checked instead.
    """
    function = handler.func if isinstance(handler, partial) else handler
    bodies = function, type(function).__call__
    if any(map(_is_generator_function, bodies)):
        raise UsageError(_GENERATOR)
    if not inspect.iscoroutinefunction(function) and any(_is_generator_function(inspect.unwrap(f)) for f in bodies):
        return partial(_call_decorated, handler)
    return handler


def _is_generator_function(function: Any) -> bool:
    if inspect.isgeneratorfunction(function):  # `types.coroutine` makes its result awaitable
        return not getattr(getattr(function, "__code__", None), "co_flags", 0) & inspect.CO_ITERABLE_COROUTINE
    return inspect.isasyncgenfunction(function)


def _call_decorated(handler: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    result = handler(*args, **kwargs)
    if not inspect.isawaitable(result) and (inspect.isgenerator(result) or inspect.isasyncgen(result)):
        raise misuse(_GENERATOR)
    return result


async def call(function: Callable[..., Any], *args: Any) -> bool:
    """Call a plain function or a coroutine function, and return whether it was asynchronous.

    `CancelledError` propagates only if the calling task is cancelled. If only an operation that the function awaited
    is cancelled, the function counts as failed, and `RuntimeError` is raised.
    """
    try:
        result = function(*args)
        if inspect.isawaitable(result):
            if (result := await result) is not None:
                await run_returned(result)
            return True
    except asyncio.CancelledError as error:
        task = asyncio.current_task()
        if task is None or task.cancelling():
            raise
        raise RuntimeError("an operation that the callback awaited was cancelled") from error
    return False


async def call_in(executor: Executor, function: Callable[..., Any], *args: Any) -> None:
    """Call a plain function in an executor. Raises the function's exception, or `ExecutorFailed`."""
    try:
        outcome = await asyncio.get_running_loop().run_in_executor(
            executor, _call_and_capture, os.getpid(), function, *args
        )
    except (Exception, asyncio.CancelledError) as error:
        task = asyncio.current_task()
        if task is None or task.cancelling():
            raise
        raise ExecutorFailed(f"the executor could not run the handler: {error!r}") from error
    # Python does not let `StopIteration` propagate out of a coroutine, so it is wrapped below.
    if isinstance(outcome, Exception) and not isinstance(outcome, StopIteration):
        raise outcome
    if isinstance(outcome, BaseException):  # SystemExit would stop the event loop
        raise RuntimeError(f"a call in a worker thread raised {outcome!r}") from outcome
    if outcome is not None:
        await run_returned(outcome)  # the plain function returned a coroutine, which must still be run


def _call_and_capture(
    caller_pid: int, function: Callable[..., Any], *args: Any
) -> BaseException | Awaitable[Any] | None:
    """Call the function and return any exception, so that it is not mistaken for a failure of the executor."""
    try:
        result = function(*args)
    except BaseException as error:
        if os.getpid() != caller_pid:  # pickling drops the traceback, but keeps notes
            frames = "".join(traceback.format_tb(error.__traceback__)).rstrip()
            vars(error).setdefault("__notes__", []).append(f"Traceback in process {os.getpid()}:\n{frames}")
        return error
    return result if inspect.iscoroutine(result) else None
