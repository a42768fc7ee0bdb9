"""Gives outcomes to *unconfirmed* attempts: those whose handlers have returned before their sends were stored.

One task confirms them in the order in which they returned. It works in *rounds*, each of which has the attempts that
returned during the previous one. Groups and queues each have a subclass, which records the outcomes.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Coroutine, Iterator
from typing import Any, Generic, NamedTuple, TypeVar

import msgspec

from flyq.client.cluster.cluster import Cluster
from flyq.client.cluster.write_quota import writable_at
from flyq.client.handlers.attempts import Attempts
from flyq.client.handlers.call import Call
from flyq.client.handlers.failure import Failure
from flyq.client.handlers.output.sends import TrackedSends, Unconfirmed, close_stored
from flyq.client.handlers.output.window import Window
from flyq.client.handlers.settings import RunSettings
from flyq.client.records import ConsumerRecord
from flyq.host.concurrency.tasks import start_loop
from flyq.model.errors import FlyqError

S = TypeVar("S")
T = TypeVar("T")


class Returned(msgspec.Struct, Generic[S, T], eq=False):
    """Consecutive attempts at the records or jobs of one `source`. Columns need fewer garbage collections."""

    source: S
    items: list[T] = []
    sends: list[Unconfirmed] = []

    def take(self, count: int) -> list[T]:
        taken = self.items[:count]
        del self.items[:count], self.sends[:count]
        return taken


class UnconfirmedInputs(NamedTuple):
    """What a run gives to its `UnconfirmedAttempts`.

    Attributes:
        spawn: Starts a task for which the end of the run waits.
        stop_run: Ends the run, and counts none of the records in flight as finished.
    """

    cluster: Cluster
    settings: RunSettings
    attempts: Attempts
    spawn: Callable[[Coroutine[Any, Any, None]], asyncio.Task[None]]
    stop_run: Callable[[FlyqError], None]


class UnconfirmedAttempts(ABC, Generic[S, T]):
    """Only the run's event loop may use it, except for `has_room`."""

    def __init__(self, inputs: UnconfirmedInputs) -> None:
        self._cluster, self._settings, self._attempts, self._spawn, self._stop_run = inputs
        self._producer = self._settings.producer
        self._loop = asyncio.get_running_loop()
        self.window = Window(self._producer.settings.buffer_memory)
        self.buffer = self._current_buffer()
        """Has the producer's `buffered_bytes`."""
        self.needs_durations = self._settings.supervision is not None and self._settings.supervision.on_call is not None
        """Whether each attempt must keep its `TrackedSends`, which know when it started."""
        self._round: deque[Returned[S, T]] = deque()
        self._next_round: deque[Returned[S, T]] = deque()
        self._waiters: list[asyncio.Future[None]] = []
        self._is_confirming = False
        self._is_flushed = True
        self._is_abandoned = False

    def _current_buffer(self) -> Any:
        return self._producer._buffer if self._settings.has_blocking_producer else self._producer._writer

    @abstractmethod
    def _record_of(self, item: T) -> ConsumerRecord: ...

    @abstractmethod
    def _attempt_number(self, item: T) -> int: ...

    @abstractmethod
    def collect(self) -> None:
        """Have the run add the attempts that have returned, and stop appending to the result of `open`."""

    @abstractmethod
    def _on_stored(self, source: S, items: list[T]) -> None: ...

    @abstractmethod
    def _on_failure(self, source: S, item: T, failure: Failure) -> None: ...

    @abstractmethod
    def _on_progress(self) -> None:
        """Have the run start the attempts for which there is room now."""

    @abstractmethod
    def _is_urgent(self) -> bool:
        """Whether the run waits for the outcomes for another reason than room."""

    # -- for the run -----------------------------------------------------------------------------------------

    def __iter__(self) -> Iterator[Returned[S, T]]:
        yield from self._round
        yield from self._next_round

    def has_room(self, uncollected: int = 0) -> bool:
        """Whether an attempt may start, if `uncollected` others have returned but are not added yet. Thread-safe."""
        return self.window.has_room(uncollected, self.buffer.buffered_bytes)

    def open(self, source: S) -> Returned[S, T]:
        """Return where to append attempts. The caller must add their number to `window.used`."""
        if not self._next_round or self._next_round[-1].source != source:
            self._next_round.append(Returned(source))
        self._is_flushed = False
        if not self._is_confirming and not self._is_abandoned:
            self._is_confirming = True
            self.buffer = self._current_buffer()  # a blocking producer connects at its first send
            self._spawn(self._confirm_all())
        return self._next_round[-1]

    def add(self, returned: Returned[S, T]) -> None:
        target = self.open(returned.source)
        target.items += returned.items
        target.sends += returned.sends
        self.window.used += len(returned.items)

    def hasten(self) -> None:
        """End the linger time of the output. Nothing waits for this flush, because it covers other senders too."""
        if self._is_flushed or not self.window.used:
            return
        self._is_flushed = True
        if self._settings.has_blocking_producer:
            self._producer._flush_soon()
        else:
            self._cluster.own(start_loop("flyq-flush", self._producer._writer.flush, on_failure=self._stop_run))

    async def wait(self) -> None:
        """Wait until the attempts that have returned so far have their outcomes."""
        self.collect()
        if self._is_confirming:
            self._waiters.append(waiter := self._loop.create_future())
            self.hasten()
            await waiter

    def claim_failures(self) -> None:
        """Do as `TrackedSends.claim_failures` for all attempts."""
        self.collect()
        for returned in self:
            for each in returned.sends:
                TrackedSends.of(each, 0.0).claim_failures()

    def abandon(self) -> None:
        """Confirm no more attempts. The run cancels the task itself."""
        self._is_abandoned = True

    def take_abandoned(self) -> list[Returned[S, T]]:
        """Remove the attempts that have no outcome at the end of the run."""
        self.collect()
        abandoned = list(self)
        self._round.clear()
        self._next_round.clear()
        for returned in abandoned:
            self.window.used -= len(returned.sends)
            for each in returned.sends:
                TrackedSends.of(each, 0.0).dismiss()  # the next run handles their records again
        return abandoned

    # -- the task --------------------------------------------------------------------------------------------

    async def _confirm_all(self) -> None:
        try:
            self.collect()
            while (self._next_round or self._waiters) and not self._is_abandoned:
                waiters = len(self._waiters)
                await self._confirm_round()
                self._wake(waiters)
                self._on_progress()
        except Exception as error:
            self._stop_run(FlyqError(f"the sends of the handlers could not be confirmed: {error!r}"))
            raise
        finally:
            self._is_confirming = False
            self._wake(len(self._waiters))

    def _wake(self, count: int) -> None:
        for waiter in self._waiters[:count]:
            if not waiter.done():
                waiter.set_result(None)
        del self._waiters[:count]

    async def _confirm_round(self) -> None:
        self._round, self._next_round = self._next_round, deque()
        count, started = self.window.used, self._loop.time()
        await asyncio.sleep(0)  # starts the tasks that the handlers have created
        self.collect()
        if self._waiters or self._is_urgent() or not self.has_room():
            self._is_flushed = False  # those tasks may have sent since the last flush
            self.hasten()
        has_failed = False
        while self._round and not self._is_abandoned:
            returned = self._round[0]
            if stored := close_stored(returned.sends):
                self._attempts.count_stored(map(self._record_of, returned.items), returned.sends[:stored])
                self._on_stored(returned.source, self._take(returned, stored))
                self._on_progress()
            elif not returned.items:
                self._round.popleft()
            elif not await self._confirm_first(returned):
                has_failed = True
        if count and not has_failed:  # the producer usually has the reader's client, and so its throttle times
            throttle_seconds = max(0.0, writable_at(self._cluster) - (now := self._loop.time()))
            self.window.confirmed(count, now - started, throttle_seconds)

    async def _confirm_first(self, returned: Returned[S, T]) -> bool:
        """Wait for the outcome of the first attempt, and return whether it has succeeded."""
        item = returned.items[0]
        sends = TrackedSends.of(returned.sends[0], 0.0)
        call = Call(self._record_of(item), self._attempt_number(item), self._settings.retry.attempts)
        call.sends, call.started = sends, sends.started
        failure = await self._attempts.confirm(call)
        self.collect()
        if self._is_abandoned:
            return False
        self._take(returned, 1)
        if failure is None:
            self._on_stored(returned.source, [item])
        else:
            self._on_failure(returned.source, item, failure)
        self._on_progress()
        return failure is None

    def _take(self, returned: Returned[S, T], count: int) -> list[T]:
        self.window.used -= count
        return returned.take(count)
