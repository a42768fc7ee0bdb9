"""Awaits an application's callbacks."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable, Coroutine
from typing import Any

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
