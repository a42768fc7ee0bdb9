"""Runs the client's blocking steps without the loop's default executor, which the application's calls may fill."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import ParamSpec, TypeVar

from flyq.host.concurrency.daemon_executor import DaemonExecutor

P = ParamSpec("P")
T = TypeVar("T")


async def in_own_thread(function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
    """Like `asyncio.to_thread`, in a new thread and without the caller's context variables."""
    with DaemonExecutor(1, "flyq-step") as executor:
        try:
            future = executor.submit(function, *args, **kwargs)
        except RuntimeError:  # no thread starts while the interpreter exits, but a final flush may have to log in
            return await asyncio.to_thread(function, *args, **kwargs)
    return await asyncio.wrap_future(future)
