"""Brokers that several rows share, because starting them takes longer than a run."""

from __future__ import annotations

from collections.abc import Callable, Hashable
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from typing import TypeVar, cast

T = TypeVar("T")


class BrokerPool:
    """Starts brokers on first use and keeps them running until `aclose`."""

    def __init__(self) -> None:
        self._stack = AsyncExitStack()
        self._running: dict[Hashable, object] = {}

    async def get(self, key: Hashable, start: Callable[[], AbstractAsyncContextManager[T]]) -> T:
        """Return the brokers running under `key`, entering `start()` if there are none."""
        if key not in self._running:
            self._running[key] = await self._stack.enter_async_context(start())
        return cast("T", self._running[key])

    async def aclose(self) -> None:
        """Stop all brokers. The pool remains usable."""
        self._running.clear()
        await self._stack.aclose()
