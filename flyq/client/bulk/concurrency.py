"""Works on several partitions or groups at a time."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from typing import Any, TypeVar

from flyq.model.limits import MIB

T = TypeVar("T")

CONCURRENCY = 4
"""The number of partitions copied concurrently. Each has at most two chunks of records in memory."""
SMALL_CONCURRENCY = 32
"""The same for work that needs little memory, and mostly waits for responses."""
SMALL_BYTES = MIB


async def for_each(items: Iterable[T], work: Callable[[T], Awaitable[Any]], *, small: bool = False) -> None:
    """Process several items at a time, and more if they are `small`. The first error cancels the rest and is raised."""
    remaining = iter(items)

    async def worker() -> None:
        for item in remaining:
            await work(item)

    try:
        async with asyncio.TaskGroup() as group:
            for _ in range(SMALL_CONCURRENCY if small else CONCURRENCY):
                group.create_task(worker())
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None
