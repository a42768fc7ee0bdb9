"""The result of a synchronous producer's send."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from functools import partial
from numbers import Real
from operator import attrgetter
from typing import Protocol, TypeAlias

import msgspec

from flyq.client.arguments import to_seconds, wrong_type
from flyq.client.coroutines import needs_running, start_returned
from flyq.client.producer import batch
from flyq.client.records import RecordMetadata
from flyq.model.errors import FlyqError
from flyq.sync.boundary import Background
from flyq.sync.deadline import Waiter, seconds_left
from flyq.sync.queued_record import QueuedRecord

DeliveryCallback: TypeAlias = "Callable[[Delivery], object]"


class DeliverySource(Protocol):
    """What a `Delivery` needs of its producer's `Inbox`."""

    keep_callback: Callable[[Delivery, DeliveryCallback], bool] | None

    @property
    def background(self) -> Background: ...

    def add_waiter(self, record: QueuedRecord, waiter: Waiter) -> None: ...

    def unacknowledged(self, record: QueuedRecord, limit: float) -> TimeoutError: ...


class Delivery(msgspec.Struct, gc=False, eq=False):
    """The thread-safe result of sending one record. A timeout while waiting does not cancel the send."""

    _inbox: DeliverySource
    _record: QueuedRecord

    __repr__ = object.__repr__

    # A run reads these for each record, so they make no Python call.
    _inner = property(attrgetter("_record.inner"))
    _batch = property(attrgetter("_record.batch"))

    @property
    def done(self) -> bool:
        """Whether the record has been acknowledged or has failed."""
        inner = self._record.inner
        return inner is not None and inner.done

    def result(self, timeout: float | timedelta | None = None) -> RecordMetadata:
        """Wait for the record to be acknowledged.

        Args:
            timeout: Seconds to wait. With `None`, `delivery_timeout_ms` bounds the wait.

        Returns:
            The record's metadata.

        Raises:
            FlyqError: The delivery failed.
            TimeoutError: The delivery is still pending.
        """
        error = self.exception(timeout)
        if error is not None:
            raise error
        return self._completed().result()

    def exception(self, timeout: float | timedelta | None = None) -> FlyqError | None:
        """Wait for the delivery to complete.

        Args:
            timeout: Seconds to wait. With `None`, `delivery_timeout_ms` bounds the wait.

        Returns:
            The error, or `None` on success.

        Raises:
            TimeoutError: The delivery is still pending.
        """
        if timeout is not None and not isinstance(timeout, (int, float, timedelta, Real)):
            raise wrong_type("timeout", "float | timedelta | None", timeout)
        if not self.done:
            self._wait(to_seconds(timeout))
        self._inbox.background.callbacks.catch_up()
        return self._completed().exception()

    def _completed(self) -> batch.Delivery:
        inner = self._record.inner
        assert inner is not None
        return inner

    def _peek(self) -> RecordMetadata | FlyqError:
        """Return the outcome of a completed delivery. A failure stays unread."""
        return self._completed()._peek()

    def _dismiss(self) -> None:
        """Count a failure as read, now or when it happens, because the sender already treats the send as failed."""
        self._notify(self._record.read_failure)

    def add_done_callback(self, callback: Callable[[Delivery], object]) -> None:
        """Register a completion callback. If the delivery is already complete, call it now in this thread.

        Args:
            callback: Called with this delivery in FlyQ's callback thread. It may block. Its exceptions are logged.
                A coroutine that it returns always runs in that thread.
        """
        if not callable(callback):
            raise wrong_type("callback", "a function", callback)
        if (keep := self._inbox.keep_callback) is None or not keep(self, callback):
            self._add_callback(callback)

    def _add_callback(self, callback: DeliveryCallback) -> None:
        """Like `add_done_callback`, also for FlyQ's own callbacks, for which no handler must wait."""
        background = self._inbox.background
        if not self.done:
            self._notify(partial(background.callbacks.submit, partial(callback, self)))
        elif (result := callback(self)) is not None and needs_running(result):
            if background.stopped or background.forked:
                start_returned(result, "a delivery callback")
            else:
                background.callbacks.submit(lambda: result)

    def _notify(self, function: Callable[[], None]) -> None:
        """Have the loop call a function of FlyQ's once the delivery is complete."""
        self._inbox.background.call_soon(partial(self._record.when_done, function))

    def _wait(self, timeout: float | None) -> None:
        background, waiter, limit = self._inbox.background, Waiter(), seconds_left(timeout)
        background.check_may_wait()
        background.call_soon(partial(self._inbox.add_waiter, self._record, waiter))
        if not waiter.wait(limit):
            raise self._inbox.unacknowledged(self._record, limit)
