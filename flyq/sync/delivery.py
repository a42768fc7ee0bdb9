"""Passes records from application threads to the asyncio producer, and their results back; see `boundary.py`.

Threads append a `Delivery` to the `Inbox`, which keeps call order and wakes the loop once for all queued records.
Records wait in the inbox while the producer's buffer is full, and briefly for a topic's metadata.
"""

from __future__ import annotations

import asyncio
import sys
import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from functools import partial
from numbers import Real
from typing import TYPE_CHECKING, TypeAlias
from weakref import ref

from flyq.client.arguments import to_seconds, wrong_type
from flyq.client.coroutines import needs_running, start_returned
from flyq.client.producer import batch
from flyq.client.producer.application_errors import APPLICATION_ERRORS
from flyq.client.producer.delivery_errors import report_failed_records
from flyq.client.producer.transactional import TransactionalWriter
from flyq.client.producer.writer import Writer
from flyq.client.records import RecordMetadata
from flyq.host import accelerator
from flyq.model.errors import BufferFull, ClientClosed, FlyqError, UsageError
from flyq.sync.boundary import Background
from flyq.sync.deadline import Waiter, seconds_left

if TYPE_CHECKING or accelerator.ENABLED:
    from flyq.client.producer import _records

DeliveryCallback: TypeAlias = "Callable[[Delivery], object]"


class Delivery:
    """The thread-safe result of sending one record. A timeout while waiting does not cancel the send."""

    __slots__ = ("_claim", "_headers", "_inbox", "_inner", "_key", "_partition", "_size",
                 "_tell", "_timestamp", "_topic", "_value", "_waiters")  # fmt: skip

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
        self._inbox, self._size, self._topic, self._partition = inbox, size, topic, partition
        self._value, self._key, self._headers, self._timestamp = value, key, headers, timestamp
        # The asyncio producer's own delivery for this record. It is set when the record leaves the inbox.
        self._inner: batch.Delivery | None = None
        self._tell: list[Callable[[], None]] | None = None  # completion callbacks; `_records.pyx` uses this name
        self._waiters: list[ref[Waiter]] | None = None
        # Set if the sender waits and may withdraw the record. The item is the wait, and whether it is for the result.
        self._claim: list[tuple[Waiter, bool]] | None = None

    # -- public API ---------------------------------------------------------------------------------------

    @property
    def done(self) -> bool:
        """Whether the record has been acknowledged or has failed."""
        inner = self._inner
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
        self._inbox.background.callbacks.catch_up()
        assert self._inner is not None
        return self._inner.exception()

    def _peek(self) -> RecordMetadata | FlyqError:
        """Return the outcome of a completed delivery. A failure stays unread."""
        assert self._inner is not None
        return self._inner._peek()

    def _dismiss(self) -> None:
        """Count a failure as read, now or when it happens, because the sender already treats the send as failed."""
        self._notify(self._read)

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
        self._inbox.background.call_soon(partial(self._when_done, function))

    def _wait(self, timeout: float | None) -> None:
        background, waiter, limit = self._inbox.background, Waiter(), seconds_left(timeout)
        background.check_may_wait()
        background.call_soon(partial(self._add_waiter, waiter))
        if not waiter.wait(limit):
            raise self._unacknowledged(limit)

    def _unacknowledged(self, limit: float) -> TimeoutError:
        message = f"the record for {self._topic} was not acknowledged within {limit:g} s"
        if self._inner is None:
            message += "; it may still be delivered"
        return TimeoutError(self._inbox.writer.explain_pending(message, self._inner))

    # -- in the loop --------------------------------------------------------------------------------------

    def _add_waiter(self, waiter: Waiter) -> None:
        if self.done:
            waiter.wake()
            return
        if self._waiters is None:
            self._when_done(self._wake_waiters)
        self._waiters = [*(other for other in self._waiters or () if other()), ref(waiter)]  # without those that ended
        if self._inner is None:
            self._inbox.process()
        else:
            self._inbox.expedite(self._inner)

    def _wake_waiters(self) -> None:
        for reference in self._waiters or ():
            if (waiter := reference()) is not None:
                self._give_outcome(waiter)

    def _give_outcome(self, waiter: Waiter) -> None:
        """Wake a thread that waits for the result. Its failure is read at once, or another flush could raise it."""
        self._read()
        waiter.wake()

    def _read(self) -> None:
        assert self._inner is not None
        self._inner.exception()

    def _pass_to_producer(self, writer: Writer | TransactionalWriter, *, is_awaited: bool) -> None:
        """Pass the record to the producer. Raises only `BufferFull`; any other error fails the delivery."""
        size = self._size - batch.EMPTY_SIZE
        try:
            inner = writer.send_or_defer(
                self._topic, self._value, self._key, self._headers, size, self._partition, self._timestamp
            )
        except BufferFull:
            raise
        except FlyqError as error:
            if isinstance(writer, Writer) and not is_awaited:  # otherwise a transaction or the caller raises it
                report_failed_records(writer._cluster.events, self._topic, -1, 1, error)
            self._fail(error)
            return
        except APPLICATION_ERRORS as error:  # any escaping error would block the later records forever
            self._fail(UsageError(f"the record cannot be sent: {error!r}"))
            return
        self._value, self._key, self._headers, self._inner = None, None, b"", inner
        callbacks, self._tell = self._tell, None
        for callback in callbacks or ():
            self._when_done(callback)
        if is_awaited:
            self._inbox.expedite(inner)

    def _fail(self, error: FlyqError) -> None:
        """Fail a record that never reached the producer."""
        self._value, self._key, self._headers = None, None, b""
        failed = batch.Batch.failed(self._topic, 1, error)
        self._inbox.writer.failures.add(failed)
        self._inner = batch.Delivery(failed, 0)
        callbacks, self._tell = self._tell, None
        for callback in callbacks or ():
            callback()

    def _when_done(self, callback: Callable[[], None]) -> None:
        if self._inner is not None:
            self._inner.add_done_callback(lambda _: callback())
        else:
            self._tell = [*(self._tell or ()), callback]


_MAX_RECORDS_PER_ITERATION = 30_000 if accelerator.ENABLED else 5_000
"""The most records passed to the producer in one loop iteration. An application thread sends fewer than this before it
must release the GIL, so the loop keeps up."""
_SEND_RATE_CHECK_SECONDS = 0.001
"""Seconds between checks of the send rate, from which adaptive batching chooses the linger time. If each loop
iteration checked, application threads might not get the GIL between two checks, and a busy producer would look idle.
"""
_counter_key: Callable[[], int] = int if getattr(sys, "_is_gil_enabled", lambda: True)() else threading.get_ident
"""Without the GIL, `+=` is not atomic, so each thread has its own counter. With the GIL, all use the key 0."""


class Inbox:
    """Queues records for one producer. Any thread may call the methods above "in the loop"."""

    __slots__ = (
        "_close_task", "_entries", "_idle_period", "_next_step", "_put_bytes", "_space_waiter", "_taken_bytes",
        "_woken_period", "background", "closed", "handoff", "keep_callback", "writer",
    )  # fmt: skip

    def __init__(self, background: Background, writer: Writer | TransactionalWriter) -> None:
        self.background = background
        self.writer = writer
        self.closed = False
        # Returns True for a delivery callback that it will run in place of the callback thread.
        self.keep_callback: Callable[[Delivery, DeliveryCallback], bool] | None = None
        # Records, and the futures of `drain`. The compiled fast path also adds blocks, which `Handoff` unpacks.
        self._entries: deque[Delivery | asyncio.Future[None]] = deque()
        self._put_bytes = {0: 0}  # written by threads
        self._taken_bytes = 0  # written by the loop
        # The loop begins a new period when it finds no entries. A thread notes the period only once it has woken the
        # loop, so an interrupted call leaves that to the next one.
        self._idle_period, self._woken_period = object(), object()
        self._next_step: asyncio.Handle | None = None
        self._space_waiter: asyncio.Task[None] | None = None
        self._close_task: asyncio.Task[None] | None = None
        # The compiled fast path for adding and transferring records, if the accelerator is enabled.
        self.handoff = None if writer.appender is None else _records.Handoff(self, Delivery, writer.appender)
        if not isinstance(writer, Writer) and not hasattr(self.handoff, "appender"):
            self.handoff = None  # an editable install's older accelerator cannot follow an abort
        if self.handoff is not None:
            writer.failures.watch(self.handoff)
        writer.sender.load_check_interval = _SEND_RATE_CHECK_SECONDS
        if isinstance(writer, Writer) and writer.settings.reports_failures:
            writer._cluster.producers.flushes[writer] = self.flush  # a commit must also wait for the queued records

    @property
    def waiting_bytes(self) -> int:
        """The size of the records that the producer has not taken yet."""
        taken_bytes = self._taken_bytes  # read first, so that the result is never negative
        return sum(self._put_bytes.copy().values()) - taken_bytes

    @property
    def buffered_bytes(self) -> int:
        """The size of the records in the inbox and in the producer. One that is being passed on may count twice."""
        while True:
            taken_bytes = self._taken_bytes
            buffered = self.waiting_bytes + self.writer.buffered_bytes
            if self._taken_bytes == taken_bytes:  # otherwise the loop moved records between the two reads
                return buffered

    @property
    def has_ended(self) -> bool:
        """Whether the inbox and the producer are closed, so that every delivery has completed."""
        return self._close_task is not None and self._close_task.done()

    def put(self, delivery: Delivery, *, if_fits: bool = True, claim: list[tuple[Waiter, bool]] | None = None) -> bool:
        """Append a record, and return whether it did. Raises `ClientClosed`."""
        key, entries, entry = _counter_key(), self._entries, (delivery,)
        sending = self.writer.failures.note_send()
        while True:
            put_bytes = self._put_bytes.setdefault(key, 0)
            buffered = self.buffered_bytes if if_fits else 0
            spare = self.writer.settings.buffer_memory - buffered - delivery._size
            if self.closed:
                raise ClientClosed("the producer is closed")
            if spare < 0 < buffered:  # the producer reports a record that is larger than the whole buffer
                return False
            # No call from the check for `closed` to the append.
            if not if_fits or self._put_bytes[key] - put_bytes <= (spare if spare > 0 else 0):
                self._put_bytes[key] += delivery._size
                delivery._claim = claim
                entries += entry
                break
        self.writer.failures.note_sent(sending)
        if (period := self._idle_period) is not self._woken_period:
            self.background.call_soon(self.process)
            self._woken_period = period
        return True

    def put_and_wait(self, delivery: Delivery, *, for_result: bool) -> None:
        """Append a record, and wait for its transfer or its result. If the wait ends sooner, withdraw the record."""
        self.background.check_may_wait()
        waiter, limit, key = Waiter(), seconds_left(), _counter_key()
        try:
            self.put(delivery, if_fits=False, claim=[(waiter, for_result)])
            waiter.wait(limit)
        finally:
            # No call until the record is withdrawn and its bytes are subtracted.
            try:
                del (delivery._claim or [])[0]
            except IndexError:
                is_withdrawn = False  # the loop has the record, or it was never appended
            else:
                is_withdrawn = True
                self._put_bytes[key] -= delivery._size
                delivery._value = delivery._key = None
                self.background.call_soon(self._skip_withdrawn)
        if is_withdrawn:
            message = f"the producer did not accept the record for {delivery._topic} within {limit:g} s"
            raise TimeoutError(f"{self.writer.explain_pending(message)}; the record was not sent")
        if for_result and not delivery.done:
            raise delivery._unacknowledged(limit)

    def flush_soon(self) -> None:
        self.background.call_soon(lambda: self.background.spawn(self.flush()))

    # -- in the loop --------------------------------------------------------------------------------------

    def expedite(self, delivery: batch.Delivery) -> None:
        """Send a record without waiting for its batch to fill."""
        accumulator = self.writer.accumulator
        accumulator.expedite(delivery._batch, self.background.loop.time())
        self.writer.sender.schedule_send(accumulator.wake_at)

    async def drain(self) -> None:
        """Wait until all records queued so far have been passed to the producer or have failed."""
        barrier: asyncio.Future[None] = self.background.loop.create_future()
        self._entries.append(barrier)
        self.process()
        await barrier

    async def flush(self) -> None:
        await self.drain()
        await self.writer.flush()

    async def finish(self) -> None:
        """Flush and close, like `Producer.close`. Repeated calls wait for the first."""
        self.closed = True
        if self._close_task is None:
            self._close_task = self.background.spawn(self._flush_and_close())
        await asyncio.wait([self._close_task])

    async def _flush_and_close(self) -> None:
        loop = self.background.loop
        deadline = loop.time()
        try:
            timeout_ms = await self.writer.final_flush.run(self.flush)
            deadline = loop.time() + timeout_ms / 1000
            with suppress(TimeoutError):
                async with asyncio.timeout_at(deadline):
                    await self.drain()
        finally:
            self._stop_waiting()
            self._fail_remaining()
            await self.writer.aclose(max(0, round((deadline - loop.time()) * 1000)))

    def _fail_remaining(self) -> None:
        closed = ClientClosed("the producer closed while the record waited for buffer space or its topic's metadata")
        try:
            self._transfer(sys.maxsize, closed)
            self.process()  # without the GIL, a thread may append one more record, which must fail too
        except Exception as error:  # even after a defect, closing must not report success
            count = sum(isinstance(entry, Delivery) for entry in self._entries.copy())
            count += 0 if self.handoff is None else self.handoff.in_blocks
            self.writer.failures.add(batch.Batch.failed("", count, UsageError(f"the record cannot be sent: {error!r}")))

    def process(self) -> None:
        """Pass the queued records to the producer, in steps, until none is left. Further calls are harmless."""
        if self._space_waiter is not None:
            return
        if self._next_step is not None:
            self._next_step.cancel()
            self._next_step = None
        if not self._entries:
            self._idle_period = object()
            if not self._entries:  # a thread may have appended one in the previous period, without waking the loop
                return
        queued = len(self._entries) + (0 if self.handoff is None else self.handoff.in_blocks)
        if (blocked := self._transfer(min(queued, _MAX_RECORDS_PER_ITERATION))) is None:
            self._next_step = self.background.loop.call_soon(self.process)
        else:
            self._space_waiter = self.background.spawn(self._wait_to_take(blocked._topic, blocked._size))

    def _transfer(self, count: int, error: FlyqError | None = None) -> Delivery | None:
        """Give up to `count` records to the producer, or fail them. Stops at one that must wait, and returns it."""
        while count and self._entries:
            if self.handoff is not None and error is None and self._prepare_append(self.handoff):
                count -= self.handoff.take(count)
                if not count or not self._entries:
                    break
            if self.handoff is not None:
                self.handoff.unpack()
            entry = self._entries[0]
            if not isinstance(entry, Delivery):
                if not entry.done():
                    entry.set_result(None)
            elif not self._take(entry, error):
                return entry
            self._entries.popleft()
            count -= 1
        return None

    def _prepare_append(self, handoff: _records.Handoff[Delivery]) -> bool:
        """Return whether `handoff` may append to the writer. Otherwise `_take` gives each record its error."""
        writer = self.writer
        if isinstance(writer, Writer):
            return not writer.is_closed
        if writer.is_closed or (appender := writer.appender) is None:
            return False
        handoff.appender = appender
        return writer.accepts_sends()

    def _take(self, entry: Delivery, error: FlyqError | None) -> bool:
        """Pass on or fail one record, unless its sender has withdrawn it. Return False if it must wait."""
        if error is None and self.writer.unrouted.should_pause(entry._topic):
            return False
        waiter, for_result = None, False
        if entry._claim is not None:
            size = min(entry._size, self.writer.settings.buffer_memory)
            if entry._claim and error is None and not (self.writer.is_closed or self.writer.accumulator.has_room(size)):
                return False  # checked first, so that the sender can still withdraw the record
            try:
                waiter, for_result = entry._claim.pop()
            except IndexError:
                return True
            entry._claim = None
            if for_result:
                entry._when_done(partial(entry._give_outcome, waiter))
        try:
            if error is None:
                entry._pass_to_producer(self.writer, is_awaited=for_result or entry._waiters is not None)
            else:
                entry._fail(error)
        except BufferFull:
            return False
        finally:
            if waiter is not None and not for_result:
                waiter.wake()
        self._taken_bytes += entry._size
        return True

    async def _wait_to_take(self, topic: str, size: int) -> None:
        await self.writer.unrouted.pause(topic)
        with suppress(ClientClosed):  # `_transfer` will fail the record with the same error
            await self.writer.room(size)
        self._space_waiter = None
        self.process()  # at once, because the space is reserved only until another task runs

    def _stop_waiting(self) -> None:
        if self._space_waiter is not None:
            self._space_waiter.cancel()
            self._space_waiter = None

    def _skip_withdrawn(self) -> None:
        self._stop_waiting()
        self.process()
