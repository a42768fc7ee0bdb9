"""Spreads reads of many small batches over event loop iterations, so that heartbeats and other requests stay timely."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import TypeVar

BATCHES_PER_ITERATION = 512
"""No further read starts in an event loop iteration that has read this many batches."""
_BYTES_PER_BATCH = 2048

_T = TypeVar("_T")


class ReadPacer:
    """Counts the batches that are read, and queues readers in order of arrival once the count reaches the limit.

    The count is reset only after it has reached the limit, so light traffic schedules no callbacks.

    Attributes:
        exhausted: Whether a read must wait. It stays set while any reader waits, so that none is overtaken.
    """

    def __init__(self) -> None:
        self.exhausted = False
        self._batches = 0
        self._waiting: deque[Callable[[], None]] = deque()

    def charge(self, batches: int) -> None:
        """Count the batches of a read."""
        self._batches += batches
        if self._batches >= BATCHES_PER_ITERATION and not self.exhausted:
            self.exhausted = True
            asyncio.get_running_loop().call_soon(self._next_iteration)

    def charge_bytes(self, size: int) -> None:
        """Count the bytes of a deferred read, so that responses are sent before more readers take memory."""
        self.charge(size // _BYTES_PER_BATCH)

    @property
    def queued(self) -> int:
        """The number of waiting readers."""
        return len(self._waiting)

    def defer(self, resume: Callable[[], None]) -> None:
        """Call `resume` when it may read. Use this only while `exhausted` is set."""
        self._waiting.append(resume)

    async def run(self, work: Callable[[], _T]) -> _T:
        """Call `work`, which must `charge` its batches, as soon as it may read."""
        if not self.exhausted:
            return work()
        future: asyncio.Future[_T] = asyncio.get_running_loop().create_future()

        # The work runs in the callback. If that only woke this task, all waiting tasks would read in one iteration.
        def resume() -> None:
            if not future.cancelled():
                try:
                    future.set_result(work())
                except Exception as error:
                    future.set_exception(error)

        self.defer(resume)
        return await future

    def _next_iteration(self) -> None:
        self._batches, self.exhausted = 0, False
        try:
            while self._waiting and not self.exhausted:
                self._waiting.popleft()()
        except BaseException:
            self.charge(BATCHES_PER_ITERATION)  # the remaining readers continue in the next iteration
            raise
