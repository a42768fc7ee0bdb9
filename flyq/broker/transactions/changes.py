"""Lets requests wait for a change to a transactional id, or to a group's pending offsets (T5, T6)."""

from __future__ import annotations

import asyncio
from typing import TypeAlias

from flyq.metadata.image.transaction_image import TransactionsImage

_Waiters: TypeAlias = dict[bytes, set[asyncio.Future[bool]]]


class TransactionChanges:
    """Each wait returns True after a change, and False at `deadline` (event loop time) or when the broker stops."""

    def __init__(self) -> None:
        self._by_id: _Waiters = {}
        self._by_group: _Waiters = {}
        self._stopped = False

    async def wait(self, transactional_id: bytes, deadline: float) -> bool:
        """Wait for the next change to the id."""
        return await self._wait(self._by_id, transactional_id, deadline)

    async def wait_for_group(self, group: bytes, deadline: float) -> bool:
        """Wait until a transaction adds, commits or discards offsets of the group."""
        return await self._wait(self._by_group, group, deadline)

    async def _wait(self, waiters: _Waiters, key: bytes, deadline: float) -> bool:
        loop = asyncio.get_running_loop()
        if self._stopped or loop.time() >= deadline:
            return False
        future: asyncio.Future[bool] = loop.create_future()
        waiters.setdefault(key, set()).add(future)
        timer = loop.call_at(deadline, _wake, {future}, False)
        try:
            return await future
        finally:
            timer.cancel()
            waiters[key].remove(future)
            if not waiters[key]:
                del waiters[key]

    def changed(self, before: TransactionsImage, after: TransactionsImage) -> None:
        """Wake the requests that the change concerns."""
        if self._by_id:
            for transactional_id in self._by_id.keys() & after.changed_ids(before):
                _wake(self._by_id[transactional_id], True)
        for group, futures in self._by_group.items():
            if before.pending_partitions(group) is not after.pending_partitions(group):
                _wake(futures, True)

    def stop(self) -> None:
        """End all current waits, and make later waits return False immediately."""
        self._stopped = True
        for futures in (*self._by_id.values(), *self._by_group.values()):
            _wake(futures, False)


def _wake(futures: set[asyncio.Future[bool]], changed: bool) -> None:
    for future in futures:
        if not future.done():
            future.set_result(changed)
