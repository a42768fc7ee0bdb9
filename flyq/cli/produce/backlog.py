"""Limits how far `flyq produce` reads ahead of the brokers.

Input is read faster than a broker stores it, so every load would otherwise fill the producer's buffer.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress

from flyq.model.limits import MIB

_MIN_BYTES = 2 * MIB
_BYTES_PER_SECOND = 256 * MIB
"""The limit grows with the latency, so that a distant broker or a slow fsync can still receive this rate."""
_MAX_WAIT_SECONDS = 0.01
"""During an outage, reading continues until the buffer is full, so that the program that writes the input can run."""


class Backlog:
    """The records that await delivery. `size` returns their size in bytes."""

    def __init__(self, size: Callable[[], int]) -> None:
        self._size = size
        self._min_latency: float | None = None  # longer ones include the time spent in the backlog
        self._has_room = asyncio.Event()

    @property
    def is_full(self) -> bool:
        return self._size() > _MIN_BYTES + (self._min_latency or 0) * _BYTES_PER_SECOND

    def on_result(self, latency: float) -> None:
        """Note that records got their result `latency` seconds after they were enqueued."""
        if self._min_latency is None or latency < self._min_latency:
            self._min_latency = latency
        if not self.is_full:
            self._has_room.set()

    async def wait_for_room(self, timeout: float | None = _MAX_WAIT_SECONDS) -> None:
        """Let the event loop run, and wait up to `timeout` seconds while the backlog is full."""
        await asyncio.sleep(0)
        if self.is_full:
            self._has_room.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(timeout):
                    await self._has_room.wait()
