"""Records on their way from threads into an asyncio producer, in the order of the calls.

A thread appends and wakes the loop once for all that come until it looks; the loop takes what is there. When the
producer's buffer is full, what comes waits here, and `has_room` says so to the threads.
"""

from __future__ import annotations

import asyncio
import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import TypeAlias

from flyq.client.producer.producer import Producer as AsyncProducer
from flyq.model.errors import BufferFull, ClientClosed, FlyqError
from flyq.sync.background import Background
from flyq.sync.delivery import Delivery

_AT_ONCE = 1000
"""Records taken before the loop looks after something else."""

Entry: TypeAlias = "Delivery | asyncio.Future[None]"


class Inbox:
    """Of one producer. `put` and `has_room` are for threads, the rest runs in the loop."""

    def __init__(self, background: Background, producer: AsyncProducer, close_timeout_ms: int) -> None:
        self.background = background
        self.lock = threading.Lock()
        self.waiting_bytes = 0
        self.closed = False
        self.used = False
        self._producer = producer
        self._close_timeout_ms = close_timeout_ms
        self._most = producer.settings.buffer_memory
        self._entries: deque[Entry] = deque()
        self._taking: deque[Entry] = deque()
        self._awake = False
        self._room: asyncio.Task[None] | None = None
        self._end: asyncio.Task[None] | None = None
        self._when_taken: dict[int, Callable[[], None]] = {}

    def has_room(self, size: int) -> bool:
        """Would a record fit now? Threads may be wrong by what others do at the same moment."""
        held = self.waiting_bytes + self._producer.buffered_bytes
        return held + size <= self._most or not held

    def put(self, delivery: Delivery) -> None:
        """Append a record. Raises `ClientClosed`."""
        with self.lock:
            if self.closed:
                raise ClientClosed("the producer is closed")
            self.used = True
            self._entries.append(delivery)
            self.waiting_bytes += delivery._size
            if self._awake:
                return
            self._awake = True
        self.background.tell(self._take)

    async def in_turn(self) -> None:
        """Wait until everything that was put before is in the producer or has failed."""
        turn: asyncio.Future[None] = self.background.loop.create_future()
        with self.lock:
            self._entries.append(turn)
            awake, self._awake = self._awake, True
        if not awake:
            self._take()
        await turn

    def when_taken(self, delivery: Delivery, tell: Callable[[], None]) -> None:
        """Call `tell` when the record is with the producer."""
        if delivery._is_open:
            self._when_taken[id(delivery)] = tell
        else:
            tell()

    async def finish(self, timeout_ms: int | None = None) -> None:
        """Deliver what is here and in the producer, and close both, within `timeout_ms`; the rest fails. Whoever calls
        again waits for the same end."""
        with self.lock:
            self.closed = True
        if self._end is None:
            self._end = self.background.loop.create_task(self._finish_all(timeout_ms))
        await asyncio.wait([self._end])

    @property
    def has_ended(self) -> bool:
        """Both are closed, and the outcome of everything is known."""
        return self._end is not None and self._end.done()

    async def _finish_all(self, timeout_ms: int | None) -> None:
        loop = self.background.loop
        until = loop.time() + (self._close_timeout_ms if timeout_ms is None else timeout_ms) / 1000
        try:
            async with asyncio.timeout_at(until):
                await self.in_turn()
        except TimeoutError:
            pass
        finally:
            self._fail(ClientClosed("the producer closed before there was room for the record"))
            await self._producer.aclose(max(0, round((until - loop.time()) * 1000)))

    def _fail(self, error: FlyqError) -> None:
        """What still waits has failed."""
        with self.lock:
            left = [*self._taking, *self._entries]
            self._taking.clear()
            self._entries.clear()
            self.waiting_bytes = 0
            self._awake = False
        if self._room is not None:
            self._room.cancel()
            self._room = None
        for entry in left:
            self._finish(entry, error)

    def _take(self) -> None:
        if not self._taking:
            with self.lock:
                self._taking, self._entries = self._entries, self._taking
                if not self._taking:
                    self._awake = False
                    return
        taken, full = 0, None
        for _ in range(min(len(self._taking), _AT_ONCE)):
            entry = self._taking[0]
            if isinstance(entry, Delivery):
                try:
                    entry._take(self._producer)
                except BufferFull:
                    full = entry
                    break
                taken += entry._size
            self._taking.popleft()
            self._finish(entry, None)
        with self.lock:
            self.waiting_bytes -= taken
        if full is not None:
            self._room = self.background.loop.create_task(self._wait_for_room(full))
        else:
            self.background.loop.call_soon(self._take)

    async def _wait_for_room(self, entry: Delivery) -> None:
        with suppress(ClientClosed):  # the entry meets that itself
            await self._producer.room(entry._size)
        self._room = None
        self._take()  # now: the room is kept only until something else runs

    def _finish(self, entry: Entry, error: FlyqError | None) -> None:
        if not isinstance(entry, Delivery):
            if not entry.done():
                entry.set_result(None)
            return
        if error is not None and entry._is_open:
            entry._fail(error)
        if self._when_taken:
            tell = self._when_taken.pop(id(entry), None)
            if tell is not None:
                tell()
