"""The queue for work that is useful only while a client waits for it, such as a read or a password check.

A client that times out repeats its request. A plain semaphore would still run the original, so once its wait exceeded
the timeout, it would serve only clients that have left. Writes must not use this queue: they are never dropped.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from flyq.model.errors import BrokerBusy
from flyq.model.limits import MAX_QUEUE_WAIT_MS, MIN_DROP_WAIT_MS
from flyq.model.request import Peer


class ClientQueue:
    """A semaphore that drops waiters whose client has left, and refuses those that it cannot serve in time.

    Args:
        work: What is waiting, in the plural, for the error message.
        slots: How many may run at once.
        max_wait_ms: The longest wait. Once the oldest waiter has waited half as long, new ones are refused at once.
    """

    def __init__(self, work: str, slots: int = 1, max_wait_ms: int = MAX_QUEUE_WAIT_MS) -> None:
        self._refusal = f"too many {work} are waiting; retry with backoff"
        self._slots = asyncio.Semaphore(slots)
        self._max_wait = max_wait_ms / 1000
        self._waiting_since: OrderedDict[object, float] = OrderedDict()

    @property
    def is_busy(self) -> bool:
        """Whether `acquire` would have to wait."""
        return self._slots.locked()

    @asynccontextmanager
    async def turn(self, peer: Peer | None) -> AsyncIterator[None]:
        """Hold a slot during the block. See `acquire`."""
        await self.acquire(peer)
        try:
            yield
        finally:
            self.release()

    async def acquire(self, peer: Peer | None) -> None:
        """Take a slot, in order of arrival.

        Args:
            peer: The client that waits for the work. With None, the work is shared or the broker's own, and is neither
                dropped nor refused.

        Raises:
            BrokerBusy: The wait is too long, or it has reached `MIN_DROP_WAIT_MS` and the client has left.
        """
        if peer is None or not self.is_busy:
            await self._slots.acquire()
            return
        waited = await self._wait_for_slot()
        if waited >= MIN_DROP_WAIT_MS / 1000 and peer.has_left():
            self.release()
            raise BrokerBusy(self._refusal)  # a client that has only half-closed still reads this

    def release(self) -> None:
        """Return a slot that `acquire` took."""
        self._slots.release()

    async def _wait_for_slot(self) -> float:
        """Take a slot, and return the wait in seconds."""
        loop = asyncio.get_running_loop()
        now, waiter = loop.time(), object()
        if now - next(iter(self._waiting_since.values()), now) > self._max_wait / 2:
            raise BrokerBusy(self._refusal)
        self._waiting_since[waiter] = now
        try:
            async with asyncio.timeout(self._max_wait):
                await self._slots.acquire()
        except TimeoutError:
            raise BrokerBusy(self._refusal) from None
        finally:
            del self._waiting_since[waiter]
        return loop.time() - now
