"""Passes records from application threads to the asyncio producer, and their results back.

Threads append a `Delivery` to the `Inbox`, which keeps call order and wakes the background thread's event loop ("the
loop") once for all queued records. Records wait in the inbox while the producer's buffer is full.
"""

from __future__ import annotations

import asyncio
import logging
import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from numbers import Real
from typing import TYPE_CHECKING, TypeAlias

from flyq.client.arguments import to_seconds, wrong_type
from flyq.client.producer import batch
from flyq.client.producer.application_errors import APPLICATION_ERRORS
from flyq.client.producer.delivery_errors import report_failed_records
from flyq.client.producer.transactional import TransactionalWriter
from flyq.client.producer.writer import Writer
from flyq.client.records import RecordMetadata
from flyq.host import accelerator
from flyq.model.errors import BufferFull, ClientClosed, FlyqError, UsageError
from flyq.sync.background import Background
from flyq.sync.deadline import seconds_left

if TYPE_CHECKING or accelerator.ENABLED:
    from flyq.client.producer import _records

_GRACE_SECONDS = 1.0
"""How much longer a timed-out `send` waits for its outcome while the loop is passing a record to the producer."""

log = logging.getLogger("flyq.client")


class Delivery:
    """The thread-safe result of sending one record. A timeout while waiting does not cancel the send."""

    __slots__ = ("_error", "_event", "_headers", "_inbox", "_inner", "_key", "_partition", "_size", "_tell",
                 "_timestamp", "_topic", "_urgent", "_value")  # fmt: skip

    def __init__(
        self,
        inbox: Inbox,
        size: int,
        topic: str,
        value: bytes | None,
        key: bytes | None,
        headers: bytes,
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
        # The asyncio producer's own delivery for this record. It is set when the producer takes the record.
        self._inner: batch.Delivery | None = None
        self._error: FlyqError | None = None
        self._event: threading.Event | None = None
        self._tell: list[Callable[[], None]] | None = None  # completion callbacks; `_records.pyx` uses this name
        self._urgent = False  # set once a thread waits for the result, so that the record skips the linger time

    # -- public API ---------------------------------------------------------------------------------------

    @property
    def done(self) -> bool:
        """Whether the record has been acknowledged or has failed."""
        inner = self._inner
        return inner.done if inner is not None else self._error is not None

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
        assert self._inner is not None
        return self._inner.result()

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
        inner = self._inner
        error = self._error if inner is None else inner.exception()
        return None if error is None else _copy_error(error)

    def add_done_callback(self, callback: Callable[[Delivery], None]) -> None:
        """Register a completion callback. If the delivery is already complete, call it now in this thread.

        Args:
            callback: Called with this delivery in the background thread. It must not block. Its exceptions are logged.
        """
        if not callable(callback):
            raise wrong_type("callback", "a function", callback)
        if self.done:
            callback(self)
            return

        def invoke() -> None:
            try:
                callback(self)
            except APPLICATION_ERRORS:
                log.exception("a delivery's callback failed")

        self._inbox.background.call_soon(lambda: self._when_done(invoke))

    # -- waiting ------------------------------------------------------------------------------------------

    def _wait(self, timeout: float | None) -> None:
        self._inbox.background.check()
        event = self._event or threading.Event()
        if event is not self._event:
            self._urgent = True
            self._inbox.background.call_soon(lambda: self._when_done(event.set))
            self._event = event  # last, so that Ctrl-C cannot leave an event that nothing sets
        limit = seconds_left(timeout)
        if not event.wait(None if limit < 0 else limit):
            raise TimeoutError(
                f"the record for {self._topic} was not acknowledged within {limit:g} s; it may still be delivered"
            )

    def _set_waiter(self, waiter: Callable[[], None]) -> None:
        """Set a completion callback, and have the record sent without lingering. Call this before `Inbox.put`."""
        self._tell = [waiter]
        self._urgent = True

    def _put_and_wait(self) -> None:
        """Enqueue the record and wait until it is buffered or has failed. Withdraw it if the wait is interrupted."""
        buffered = threading.Event()
        # With a callback list, even an empty one, the loop holds `Inbox.transfer_lock` while it takes the record.
        # This thread can then withdraw the record safely.
        self._tell = []
        # The time until the calling thread's deadline, or -1 if the thread has no deadline.
        limit = seconds_left()
        try:
            self._inbox.put(self)
            self._inbox.background.call_soon(lambda: self._inbox.call_when_transferred(self, buffered.set))
            if buffered.wait(None if limit < 0 else limit):
                return
        except BaseException:
            self._withdraw_now(0)
            raise
        if not self._withdraw_now(_GRACE_SECONDS):
            raise TimeoutError(f"the send to {self._topic} timed out after {limit:g} s; it may still be delivered")
        # If `_inner` is set, the producer took the record before it could be withdrawn, so nothing is raised.
        if self._inner is None:
            raise TimeoutError(f"the buffer was still full after {limit:g} s; the record was not sent")

    def _withdraw_now(self, timeout: float) -> bool:
        """Withdraw the record in this thread, because the loop may be blocked. Return whether the outcome is known."""
        if not self._inbox.transfer_lock.acquire(timeout=timeout):
            self._inbox.background.call_soon(self._withdraw)
            return False
        try:
            self._withdraw()
        finally:
            self._inbox.transfer_lock.release()
        return True

    # -- in the loop --------------------------------------------------------------------------------------

    @property
    def _is_queued(self) -> bool:
        """Whether the record is still waiting in the inbox."""
        return self._inner is None and self._error is None

    def _pass_to_producer(self, writer: Writer | TransactionalWriter) -> None:
        """Pass the record to the producer. Raises only `BufferFull`; any other error fails the delivery."""
        if self._error is not None:
            return  # the sender has withdrawn the record
        try:
            inner = writer.send_or_defer(
                self._topic,
                self._value,
                self._key,
                self._headers,
                self._size - batch.EMPTY_SIZE,
                self._partition,
                self._timestamp,
            )
        except BufferFull:
            raise
        except FlyqError as error:
            if isinstance(writer, Writer) and not self._urgent:  # otherwise a transaction or a waiting caller raises it
                report_failed_records(writer._cluster.events, self._topic, -1, 1, error)
            self._fail(error)
            return
        except APPLICATION_ERRORS as error:  # any escaping error would block the later records forever
            self._fail(UsageError(f"the record cannot be sent: {error!r}"))
            return
        self._value, self._key, self._headers = None, None, b""
        self._inner = inner
        if self._tell is not None:
            for callback in self._tell:
                _call_when_done(inner, callback)
            self._tell = None
            if self._urgent:
                self._inbox.expedite(inner)

    def _fail(self, error: FlyqError) -> None:
        """Fail a record that never reached the producer."""
        self._value, self._key, self._headers = None, None, b""
        self._error = _copy_error(error).with_traceback(None)  # a traceback would form a cycle with this object
        callbacks, self._tell = self._tell, None
        for callback in callbacks or ():
            callback()

    def _withdraw(self) -> None:
        """Fail the record if it is still in the inbox, because its sender was interrupted or timed out."""
        if self._is_queued:
            self._fail(ClientClosed("the record was not sent: the call was interrupted while waiting for buffer space"))

    def _when_done(self, callback: Callable[[], None]) -> None:
        if self._inner is not None:
            _call_when_done(self._inner, callback)
            if self._urgent:
                self._inbox.expedite(self._inner)
        elif self._error is not None:
            callback()
        elif self._tell is None:
            self._tell = [callback]
        else:
            self._tell.append(callback)


def _call_when_done(inner: batch.Delivery, callback: Callable[[], None]) -> None:
    inner.add_done_callback(lambda _: callback())


def _copy_error(error: FlyqError) -> FlyqError:
    """Copy an error, because the records of a batch share one error object and each caller needs its own traceback."""
    copy = type(error)(error.message, error.details)
    copy.__cause__ = error.__cause__
    return copy.with_traceback(error.__traceback__)


_MAX_RECORDS_PER_ITERATION = 30_000 if accelerator.ENABLED else 5_000
"""The most records passed to the producer in one loop iteration. An application thread sends fewer than this before it
must release the GIL, so the loop keeps up."""
_SEND_RATE_CHECK_SECONDS = 0.001
"""Seconds between checks of the send rate, from which adaptive batching chooses the linger time. If each loop
iteration checked, application threads might not get the GIL between two checks, and a busy producer would look idle.
"""

Entry: TypeAlias = "Delivery | asyncio.Future[None]"
"""An inbox entry: a record, or a future that `Inbox.drain` waits on until the earlier records have left the inbox.
The compiled fast path also adds blocks of records, which only `Inbox._first_entry` and `Handoff` handle."""


class Inbox:
    """Queues records for one producer. Any thread may call `put` and `try_put`; other methods run in the loop."""

    __slots__ = (
        "_awake", "_close_task", "_close_timeout_ms", "_entries", "_max_bytes", "_put_bytes",
        "_space_waiter", "_taken_bytes", "_transfer_callbacks", "background", "closed", "handoff", "lock",
        "transfer_lock", "writer",
    )  # fmt: skip

    def __init__(self, background: Background, writer: Writer | TransactionalWriter, close_timeout_ms: int) -> None:
        self.background = background
        self.lock = threading.Lock()
        # Locked while the loop passes a record to the producer, if the sending thread may still withdraw that record.
        self.transfer_lock = threading.Lock()
        self._put_bytes = 0  # written by threads
        self._taken_bytes = 0  # written by the loop
        self.closed = False
        self.writer = writer
        self._close_timeout_ms = close_timeout_ms
        self._max_bytes = writer.settings.buffer_memory
        self._entries: deque[Entry] = deque()
        self._awake = False  # whether the loop is processing entries, or is scheduled to
        self._space_waiter: asyncio.Task[None] | None = None
        self._close_task: asyncio.Task[None] | None = None
        self._transfer_callbacks: dict[Delivery, Callable[[], None]] = {}
        # The compiled fast path for adding and transferring records, if the accelerator is enabled.
        self.handoff = None if writer.appender is None else _records.Handoff(self, Delivery, writer.appender)
        writer.sender.load_check_interval = _SEND_RATE_CHECK_SECONDS

    @property
    def waiting_bytes(self) -> int:
        """The size of the records that the producer has not taken yet."""
        taken_bytes = self._taken_bytes  # read first, so that the result is never negative
        return self._put_bytes - taken_bytes

    @property
    def buffered_bytes(self) -> int:
        """The size of the records in the inbox and in the producer. One that is being passed on may count twice."""
        while True:
            taken_bytes = self._taken_bytes
            buffered = self._put_bytes - taken_bytes + self.writer.buffered_bytes
            if self._taken_bytes == taken_bytes:  # otherwise the loop moved records between the two reads
                return buffered

    def expedite(self, delivery: batch.Delivery) -> None:
        """Send a record without waiting for its batch to fill."""
        accumulator = self.writer.accumulator
        accumulator.expedite(delivery._batch, self.background.loop.time())
        self.writer.sender.schedule_send(accumulator.wake_at)

    def try_put(self, delivery: Delivery) -> bool:
        """Append a record if it fits now, and return whether it did. Raises `ClientClosed`."""
        while True:
            put_bytes = self._put_bytes
            buffered = self.buffered_bytes
            spare = self._max_bytes - buffered - delivery._size
            if spare < 0:
                if buffered:
                    return False
                spare = 0  # the producer reports a record that is larger than the whole buffer
            if self.put(delivery, put_bytes + spare):
                return True

    def put(self, delivery: Delivery, max_put_bytes: int | None = None) -> bool:
        """Append a record, or return False if `_put_bytes` now exceeds `max_put_bytes`. Raises `ClientClosed`."""
        try:
            with self.lock:
                if self.closed:
                    raise ClientClosed("the producer is closed")
                if max_put_bytes is not None and self._put_bytes > max_put_bytes:
                    return False
                if self.handoff is not None:
                    self.handoff.push_delivery(delivery)
                else:
                    self._put_bytes += delivery._size
                    self._entries.append(delivery)
                if self._awake:
                    return True
                self._awake = True
            self.background.call_soon(self._process_entries)
        except ClientClosed:
            raise
        except BaseException:  # such as Ctrl-C; once `_awake` is set, no later call would wake the loop
            self.background.call_soon(self._process_entries)
            raise
        return True

    async def drain(self) -> None:
        """Wait until all records queued so far have been passed to the producer or have failed."""
        barrier: asyncio.Future[None] = self.background.loop.create_future()
        with self.lock:
            self._entries.append(barrier)
            awake, self._awake = self._awake, True
        if not awake:
            self._process_entries()
        await barrier

    def call_when_transferred(self, delivery: Delivery, callback: Callable[[], None]) -> None:
        """Call `callback` once the record has been passed to the producer or has failed."""
        if delivery._is_queued:
            self._transfer_callbacks[delivery] = callback
        else:
            callback()

    async def finish(self, timeout_ms: int | None = None) -> None:
        """Flush and close the inbox and the producer. Records not delivered within `timeout_ms` fail.

        Repeated calls wait for the same shutdown.
        """
        with self.lock:
            self.closed = True
        if self._close_task is None:
            self._close_task = self.background.loop.create_task(self._flush_and_close(timeout_ms))
        await asyncio.wait([self._close_task])

    @property
    def has_ended(self) -> bool:
        """Whether the inbox and the producer are closed, so that every delivery has completed."""
        return self._close_task is not None and self._close_task.done()

    async def _flush_and_close(self, timeout_ms: int | None) -> None:
        loop = self.background.loop
        deadline = loop.time() + (self._close_timeout_ms if timeout_ms is None else timeout_ms) / 1000
        try:
            async with asyncio.timeout_at(deadline):
                await self.drain()
        except TimeoutError:
            pass
        finally:
            self._fail(ClientClosed("the producer closed while the record was waiting for buffer space"))
            await self.writer.aclose(max(0, round((deadline - loop.time()) * 1000)))

    def _fail(self, error: FlyqError) -> None:
        """Fail all records that are still in the inbox."""
        with self.lock:
            entries = []
            while self._entries:
                entries.append(self._first_entry())
                self._entries.popleft()
            self._taken_bytes = self._put_bytes
            self._awake = False
        if self._space_waiter is not None:
            self._space_waiter.cancel()
            self._space_waiter = None
        for entry in entries:
            self._complete_entry(entry, error)
        self._notify_transferred()

    def _process_entries(self) -> None:
        if self._space_waiter is not None:
            return  # an interrupted `put` scheduled this call; `_wait_for_room` calls again
        if not self._entries:
            with self.lock:
                # Clear `_awake` before checking again: while it is set, the compiled fast path (`Handoff.put`) appends
                # without the lock.
                self._awake = False
                if not self._entries:
                    return
                self._awake = True
        queued = len(self._entries) + (0 if self.handoff is None else self.handoff.in_blocks)
        blocked_delivery = self._transfer(min(queued, _MAX_RECORDS_PER_ITERATION))
        if self._transfer_callbacks:
            self._notify_transferred()
        if blocked_delivery is not None:
            self._space_waiter = self.background.loop.create_task(self._wait_for_room(blocked_delivery))
        else:
            self.background.loop.call_soon(self._process_entries)

    def _transfer(self, count: int) -> Delivery | None:
        """Give up to `count` records to the producer. Stops at a record that does not fit, and returns it."""
        handoff = None if self.writer.is_closed else self.handoff
        while count and self._entries:
            if handoff is not None:
                count -= handoff.take(count)
                if not count or not self._entries:
                    break
            entry = self._first_entry()
            if isinstance(entry, Delivery):
                try:
                    # Only a record with completion callbacks can be withdrawn by another thread, and needs the lock.
                    if entry._tell is None:
                        entry._pass_to_producer(self.writer)
                    else:
                        with self.transfer_lock:
                            entry._pass_to_producer(self.writer)
                except BufferFull:
                    return entry
                self._taken_bytes += entry._size
            else:
                self._complete_entry(entry, None)
            self._entries.popleft()
            count -= 1
        return None

    def _first_entry(self) -> Entry:
        if self.handoff is not None:
            self.handoff.unpack()
        return self._entries[0]

    def _notify_transferred(self) -> None:
        for delivery in [delivery for delivery in self._transfer_callbacks if not delivery._is_queued]:
            self._transfer_callbacks.pop(delivery)()

    async def _wait_for_room(self, entry: Delivery) -> None:
        with suppress(ClientClosed):  # `_transfer` will fail the record with the same error
            await self.writer.room(entry._size)
        self._space_waiter = None
        # Call this directly instead of scheduling it, because the space is reserved only until another task runs.
        self._process_entries()

    def _complete_entry(self, entry: Entry, error: FlyqError | None) -> None:
        if not isinstance(entry, Delivery):
            if not entry.done():
                entry.set_result(None)
            return
        if error is not None and entry._is_queued:
            entry._fail(error)
