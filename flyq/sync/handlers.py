"""Rebalance listeners of the sync client, called in worker threads."""

from __future__ import annotations

import asyncio
import inspect
from typing import Any

from flyq.model.errors import UsageError
from flyq.model.ids import TopicPartition


class ThreadListener:
    """A rebalance listener whose methods may wait, and call the consumer."""

    def __init__(self, listener: Any) -> None:
        self._listener = listener
        for name in ("on_partitions_assigned", "on_partitions_revoked", "on_partitions_lost"):
            refuse_coroutine(getattr(listener, name, None), f"listener's {name}")

    async def on_partitions_assigned(self, partitions: list[TopicPartition]) -> None:
        """See `RebalanceListener`."""
        await self._call("on_partitions_assigned", partitions)

    async def on_partitions_revoked(self, partitions: list[TopicPartition]) -> None:
        """See `RebalanceListener`."""
        await self._call("on_partitions_revoked", partitions)

    async def on_partitions_lost(self, partitions: list[TopicPartition]) -> None:
        """See `RebalanceListener`."""
        await self._call("on_partitions_lost", partitions)

    async def _call(self, name: str, partitions: list[TopicPartition]) -> None:
        method = getattr(self._listener, name, None)
        if method is not None:
            await asyncio.to_thread(method, partitions)


def refuse_coroutine(function: Any, what: str) -> None:
    """Raise `UsageError` for a coroutine function."""
    if inspect.iscoroutinefunction(function):
        raise UsageError(f"the {what} is a plain function in flyq.sync; coroutines belong to the asyncio client")
