"""Ends long-running work with an error for which the client's own calls would keep waiting."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractContextManager, asynccontextmanager

from flyq.model.errors import FlyqError


@asynccontextmanager
async def interruptible(
    watching: Callable[[Callable[[FlyqError], None]], AbstractContextManager[None]],
) -> AsyncIterator[None]:
    """Run the block inside `watching(interrupt)`. `interrupt(error)` cancels the block, which then raises the error."""
    reasons: list[FlyqError] = []
    scope = asyncio.timeout(None)

    def interrupt(error: FlyqError) -> None:
        if not reasons:
            reasons.append(error)
            scope.reschedule(0)

    try:
        async with scope:
            with watching(interrupt):
                yield
    except (TimeoutError, FlyqError):  # an error during clean-up can replace the cancellation
        if not reasons:
            raise
        raise type(reasons[0])(reasons[0].message, reasons[0].details) from None
