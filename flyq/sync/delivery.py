"""The outcome of one record, for threads."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from typing import TYPE_CHECKING

from flyq.client.producer import batch
from flyq.client.producer.producer import Producer as AsyncProducer
from flyq.client.records import RecordMetadata
from flyq.model.errors import BufferFull, ClientClosed, FlyqError, UsageError
from flyq.records.message import Headers
from flyq.sync.deadline import seconds_left

if TYPE_CHECKING:
    from flyq.sync.inbox import Inbox

_GRACE = 1.0
"""Seconds for the loop to say whether a record was taken after all."""

log = logging.getLogger("flyq.client")


class Delivery:
    """The outcome of one record: ask it as often as wanted and from as many threads. Giving up waiting does not take
    the record back."""

    __slots__ = ("_error", "_event", "_headers", "_inbox", "_inner", "_key", "_partition", "_size", "_tell",
                 "_timestamp", "_topic", "_value")  # fmt: skip

    def __init__(
        self,
        inbox: Inbox,
        size: int,
        topic: str,
        value: bytes | None,
        key: bytes | None,
        headers: Headers | None,
        partition: int | None,
        timestamp: int,
    ) -> None:
        self._size = size
        self._inbox = inbox
        self._topic = topic
        self._value = value
        self._key = key
        self._headers = headers
        self._partition = partition
        self._timestamp = timestamp
        self._inner: batch.Delivery | None = None
        self._error: FlyqError | None = None
        self._event: threading.Event | None = None
        self._tell: list[Callable[[], None]] | None = None

    # -- for users ----------------------------------------------------------------------------------------

    @property
    def done(self) -> bool:
        """The outcome is known."""
        inner = self._inner
        return inner.done if inner is not None else self._error is not None

    def result(self, timeout: float | None = None) -> RecordMetadata:
        """The outcome; waits for it up to `timeout` seconds (None = for ever; `delivery_timeout_ms` bounds that).
        Raises what the delivery failed with, `TimeoutError` when it is still open."""
        error = self.exception(timeout)
        if error is not None:
            raise error
        assert self._inner is not None
        return self._inner.result()

    def exception(self, timeout: float | None = None) -> FlyqError | None:
        """Why the record was not delivered, or None; waits as `result`. Raises `TimeoutError`."""
        if not self.done:
            self._wait(timeout)
        inner = self._inner
        error = self._error if inner is None else inner.exception()
        return None if error is None else _own(error)

    def add_done_callback(self, callback: Callable[[Delivery], None]) -> None:
        """Call `callback(self)` in FlyQ's background thread once the outcome is known, at once and here when it is.
        It must not block; what it raises is logged."""
        if self.done:
            callback(self)
            return

        def tell() -> None:
            try:
                callback(self)
            except Exception:
                log.exception("a delivery's callback failed")

        self._inbox.background.tell(lambda: self._when_done(tell))

    # -- waiting ------------------------------------------------------------------------------------------

    def _wait(self, timeout: float | None) -> None:
        self._inbox.background.check()
        with self._inbox.lock:
            event, known = self._event, self._event is not None
            if event is None:
                event = self._event = threading.Event()
        if not known:
            self._inbox.background.tell(lambda: self._when_done(event.set))
        limit = seconds_left(timeout)
        if not event.wait(None if limit < 0 else limit):
            raise TimeoutError(f"the record for {self._topic} was not acknowledged within {limit:g} s; it may still be")

    def _wake(self, waiter: Callable[[], None]) -> None:
        """Before it is given to the inbox: call this when it is done."""
        self._tell = [waiter]

    def _wait_taken(self) -> None:
        """Wait until it has room in the producer's buffer, or has failed. Interrupted: the record is taken back."""
        taken = threading.Event()
        background = self._inbox.background
        background.tell(lambda: self._inbox.when_taken(self, taken.set))
        limit = seconds_left()
        try:
            in_time = taken.wait(None if limit < 0 else limit)
        except BaseException:
            background.tell(self._withdraw)
            raise
        if not in_time:
            answered = threading.Event()
            background.tell(self._withdraw)
            background.tell(answered.set)
            answered.wait(_GRACE)
            if self._inner is None:  # else there was room at that very moment
                raise TimeoutError(f"the buffer had no room for the record within {limit:g} s")

    # -- in the loop --------------------------------------------------------------------------------------

    @property
    def _is_open(self) -> bool:
        """It waits in the inbox."""
        return self._inner is None and self._error is None

    def _take(self, producer: AsyncProducer) -> None:
        """Give the record to the producer. Raises `BufferFull`; everything else is the delivery's."""
        if self._error is not None:
            return  # withdrawn
        try:
            inner = producer._send_or_defer(
                self._topic, self._value, self._key, self._headers, self._partition, self._timestamp
            )
        except BufferFull:
            raise
        except FlyqError as error:
            self._fail(error)
            return
        except Exception as error:  # of whatever kind: those behind it must not wait for ever
            self._fail(UsageError(f"the record cannot be sent: {error!r}"))
            return
        self._value = self._key = self._headers = None
        self._inner = inner
        if self._tell is not None:
            for tell in self._tell:
                _call_when_done(inner, tell)
            self._tell = None

    def _fail(self, error: FlyqError) -> None:
        """It never got to the producer."""
        self._value = self._key = self._headers = None
        self._error = error
        tell, self._tell = self._tell, None
        for one in tell or ():
            one()

    def _withdraw(self) -> None:
        """Its sender was interrupted while it waited for room."""
        if self._is_open:
            self._fail(ClientClosed("the record was taken back: its sender was interrupted while it waited for room"))

    def _when_done(self, tell: Callable[[], None]) -> None:
        if self._inner is not None:
            _call_when_done(self._inner, tell)
        elif self._error is not None:
            tell()
        elif self._tell is None:
            self._tell = [tell]
        else:
            self._tell.append(tell)


def _call_when_done(inner: batch.Delivery, tell: Callable[[], None]) -> None:
    inner.add_done_callback(lambda _: tell())


def _own(error: FlyqError) -> FlyqError:
    """The records of a batch share its error; each who raises it gets one of his own, with his own traceback."""
    own = type(error)(error.message, error.details)
    own.__cause__ = error.__cause__
    return own.with_traceback(error.__traceback__)
