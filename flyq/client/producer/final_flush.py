"""How long a closing producer keeps delivering.

After a normal end, it waits for every outcome, or with best effort until the brokers are silent. A fixed timeout
applies instead if the application has set one, or was interrupted.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterable, Iterator
from contextlib import contextmanager
from typing import Any

from flyq.client.cluster.cluster import Cluster
from flyq.client.cluster.silence import CHECK_SECONDS
from flyq.client.events import log
from flyq.client.interruptions import is_caller_interrupted, is_interruption
from flyq.client.producer.accumulator import Accumulator
from flyq.client.producer.failures.exit_status import failing_exit_if_uncaught
from flyq.client.producer.failures.failed_records import FailedRecords
from flyq.client.producer.failures.unread import raise_failures
from flyq.client.settings import ProducerSettings
from flyq.host.clock import SystemClock

_clock = SystemClock()


class FinalFlush:
    """The part of one producer's closing that has no fixed timeout. Any thread may call the plain methods.

    Attributes:
        failures: The producer's failed records.
        is_interrupted: Whether an exception, a signal or a cancellation ends the producer. None until it ends.
        active_at: The monotonic time at which `run` last decided to keep waiting.
    """

    def __init__(
        self, cluster: Cluster, settings: ProducerSettings, failures: FailedRecords, accumulator: Accumulator
    ) -> None:
        self.failures = failures
        self.is_interrupted: bool | None = None
        self.active_at = float("-inf")
        self._cluster = cluster
        self._accumulator = accumulator
        self._has_warned = False
        self._needs_every_outcome = settings.reports_failures
        self._timeout_ms: float | None = None
        # Closing aborts an open transaction, so its records need no delivery.
        self._is_transactional = settings.transactional_id is not None
        if not cluster.settings.closes_on_silence or self._is_transactional:
            self._timeout_ms = cluster.settings.close_timeout_ms

    @property
    def has_failures_to_raise(self) -> bool:
        return not self.is_interrupted and bool(self.failures.unraised)

    @property
    def is_limited(self) -> bool:
        """Whether a fixed timeout applies."""
        return bool(self.is_interrupted) or self._timeout_ms is not None

    def limit(self, timeout_ms: float | None) -> None:
        """Apply the timeout of a call that closes the producer, if it has one."""
        if timeout_ms is not None:
            self._timeout_ms = timeout_ms

    def note_end(self, error: BaseException | None) -> None:
        """Note how a block of the producer or of its client has ended."""
        self.is_interrupted = self.is_interrupted or is_interruption(error)

    async def run(self, flush: Callable[[], Coroutine[Any, Any, None]]) -> float:
        """Flush until a fixed timeout applies. Return the milliseconds that closing may take from then on."""
        close_timeout_ms, loop = self._cluster.settings.close_timeout_ms, asyncio.get_running_loop()
        if not self.is_limited:
            flushing, began = self._cluster.spawn(flush(), "flyq-final-flush"), loop.time()
            try:
                while not flushing.done() and not self.is_limited:
                    if not self._needs_every_outcome and self._is_silent(close_timeout_ms / 1000, began, loop.time()):
                        return 0
                    self._warn_if_stalled(2 * close_timeout_ms / 1000, began, loop.time())
                    self.active_at = _clock.monotonic()
                    await asyncio.wait([flushing], timeout=CHECK_SECONDS)
                if flushing.done():
                    flushing.result()
            finally:
                flushing.cancel()
        return close_timeout_ms if self._timeout_ms is None else self._timeout_ms

    async def deliver_accepted(self, flush: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Flush for as long as closing would, but stay open. A handler that closes its client may exit next."""
        if self._is_transactional:
            return
        flushing = self._cluster.spawn(flush(), "flyq-handler-flush")  # once, because other handlers may keep sending

        async def wait() -> None:
            await asyncio.wait([flushing])

        try:
            await asyncio.wait([flushing], timeout=await self.run(wait) / 1000)
        finally:
            flushing.cancel()

    def _warn_if_stalled(self, seconds: float, began: float, now: float) -> None:
        """Brokers that respond but refuse the records delay the program until the delivery timeout, so say why."""
        if not self._has_warned and now - max(began, self._accumulator.progress_at) >= seconds:
            self._has_warned = True
            cause = self._accumulator.explain_pending("closing is waiting for undelivered records")
            log.warning("%s; to give up on them after a fixed time, set the client's close_timeout_ms", cause)

    def _is_silent(self, seconds: float, began: float, now: float) -> bool:
        return self._cluster.silence.exceeds(seconds, now) and now - began >= seconds


@contextmanager
def closing_producers(flushes: Iterable[FinalFlush]) -> Iterator[None]:
    """Enclose an application's wait for producers to close, and then raise any `DeliveryFailed`.

    An interruption before or during the wait limits the flushes instead, and no other error replaces it.
    """
    flushes = list(flushes)
    for flush in flushes:
        if flush.is_interrupted is None:
            flush.is_interrupted = is_caller_interrupted()
    try:
        yield
    except BaseException:
        for flush in flushes:
            flush.is_interrupted = True
        raise
    sources = [flush.failures for flush in flushes if not flush.is_interrupted]
    failures = [failure for source in sources for failure in source.unraised]
    try:
        with failing_exit_if_uncaught():
            raise_failures(failures)
    finally:
        for source in sources if failures else ():
            source.read_own(failures)
