"""Completes the work of a callback that omitted an `await`."""

from __future__ import annotations

from collections.abc import Coroutine


async def run_returned(result: object) -> None:
    """Run a coroutine that an asynchronous callback returned without awaiting it, or its work would be skipped.

    Tasks, futures and deliveries are not awaited, because they proceed by themselves.
    """
    while isinstance(result, Coroutine):
        result = await result
