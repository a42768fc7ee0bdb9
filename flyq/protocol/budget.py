"""The request memory budget shared by all connections of a broker.

Large and small frames wait in separate FIFO queues. A fifth of the budget is reserved for small frames. While a large
frame waits, small frames are limited to that fifth. Thus neither kind starves.

A waiting connection has already buffered the first bytes of its frame. These bytes (`_waiter_bytes`) count in `used`,
but are ignored when deciding whether a frame fits; otherwise waiting connections could fill the budget and deadlock.
They stay bounded because connections read only a little at a time while `is_contended` is true.

Release builds compile this module with mypyc; see CONTRIBUTING.md for the rules.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from flyq.model.limits import CONNECTION_BYTE_BUDGET
from flyq.protocol.splitting import RECEIVE_BUFFER


class _Waiter(NamedTuple):
    """A queued request for `size` bytes, from a connection that has received `buffered` bytes of the frame."""

    size: int
    buffered: int
    granted: Callable[[], None]


class ByteBudget:
    """Limits the memory that all connections together use for partly received and in-flight requests.

    `try_take` and the queues keep the total within `limit`, with two exceptions that guarantee progress. A large frame
    of any size is granted if no other large frame has memory and small frames are within their fifth. Small frames
    can always use that fifth. `try_take_remainder` may exceed the limit by an eighth.
    """

    def __init__(self, limit: int = CONNECTION_BYTE_BUDGET) -> None:
        self.limit = limit
        self.used = 0
        self.is_contended = False
        """Whether a connection waits or the limit is exceeded. Reads should then be small."""
        self._waiter_bytes = 0
        self._large_frame_bytes = 0
        self._large_queue: deque[_Waiter] = deque()
        self._small_queue: deque[_Waiter] = deque()
        self._granting = False
        self._available_callbacks: list[Callable[[], None]] = []

    @property
    def limit(self) -> int:
        """The budget in bytes. Change it only before anything is taken."""
        return self._limit

    @limit.setter
    def limit(self, limit: int) -> None:
        self._limit = limit
        self._hard_limit = limit + limit // 8
        self._small_frame_reserve = limit // 5
        # One socket read must never count as a large frame.
        self._large_threshold = max(limit // 32, 2 * RECEIVE_BUFFER)

    @property
    def waiting(self) -> int:
        """The number of connections that wait for memory."""
        return len(self._large_queue) + len(self._small_queue)

    def _update_contention(self) -> None:
        # `is_contended` is not a property, because it is read several times for every request.
        self.is_contended = bool(self._large_queue or self._small_queue) or self.used - self._waiter_bytes > self._limit

    @property
    def is_overcommitted(self) -> bool:
        """Whether usage exceeds the limit by more than an eighth. Nothing new should then be read."""
        return self.used - self._waiter_bytes > self._hard_limit

    def take(self, size: int) -> None:
        """Take `size` bytes without checking for room, for example after reading them into the shared buffer."""
        self.used += size
        if size > self._large_threshold:
            self._large_frame_bytes += size
        if self.used > self._limit:
            self._update_contention()

    def try_take(self, size: int) -> bool:
        """Take `size` bytes for a frame if there is room and no frame of the same kind (large or small) is waiting.

        If the budget is unused, this succeeds for any `size`.
        """
        queue = self._large_queue if size > self._large_threshold else self._small_queue
        if queue or not self._fits(size):
            return False
        self.take(size)
        return True

    def try_take_remainder(self, size: int) -> bool:
        """Like `try_take`, for an almost complete frame. It may skip the queues and exceed the limit by an eighth."""
        if self.used - self._waiter_bytes + size > self._hard_limit:
            return self.try_take(size)
        self.take(size)
        return True

    def release(self, size: int) -> None:
        """Give back `size` bytes, and grant memory to the waiting frames that now fit.

        Do not split or combine amounts that were taken: `size` also determines whether the frame counts as large.
        """
        self.used -= size
        if size > self._large_threshold:
            self._large_frame_bytes -= size
        assert self.used >= 0
        if self.is_contended:
            self._grant_waiters()
        if self._available_callbacks and not self.is_overcommitted:
            callbacks, self._available_callbacks = self._available_callbacks, []
            for callback in callbacks:
                callback()

    def wait(self, size: int, granted: Callable[[], None], buffered: int = 0) -> Callable[[], None]:
        """Queue for `size` bytes, and call `granted` once they have been taken on the caller's behalf.

        `buffered` is how many bytes of the frame have already arrived. Returns a function that cancels the wait.
        """
        waiter = _Waiter(size, buffered, granted)
        queue = self._large_queue if size > self._large_threshold else self._small_queue
        queue.append(waiter)
        self._waiter_bytes += buffered
        self.is_contended = True

        def cancel() -> None:
            if waiter in queue:
                queue.remove(waiter)
                self._waiter_bytes -= buffered
                self._grant_waiters()

        return cancel

    def call_when_available(self, callback: Callable[[], None]) -> None:
        """Call `callback` once, when `is_overcommitted` becomes false."""
        self._available_callbacks.append(callback)

    def _fits(self, size: int) -> bool:
        large = self._large_frame_bytes
        small = self.used - self._waiter_bytes - large
        if size > self._large_threshold:
            if not large and small <= self._small_frame_reserve:
                return True
            return large + size <= self._limit - self._small_frame_reserve and small + large + size <= self._limit
        if not small or small + size <= self._small_frame_reserve:
            return True
        return not self._large_queue and small + large + size <= self._limit

    def _grant_waiters(self) -> None:
        self._update_contention()
        if self._granting:
            # A `granted` callback has released bytes. The outer call is still in the loop below, and will grant them.
            return
        self._granting = True
        try:
            while (waiter := self._next()) is not None:
                self._waiter_bytes -= waiter.buffered
                self.take(waiter.size)
                self._update_contention()
                waiter.granted()
        finally:
            self._granting = False

    def _next(self) -> _Waiter | None:
        """Remove and return the head of a queue if its request fits, trying the large queue first."""
        for queue in (self._large_queue, self._small_queue):
            if queue and self._fits(queue[0].size):
                return queue.popleft()
        return None
