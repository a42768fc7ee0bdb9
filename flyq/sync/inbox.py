"""Passes records from application threads to the asyncio producer; see `boundary.py`.

The `Inbox` keeps call order, and wakes the loop once for all queued records. Records wait in it while the producer's
buffer is full, and briefly for a topic's metadata.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from flyq.client.producer import batch
from flyq.client.producer.appender import Appender
from flyq.client.producer.application_errors import APPLICATION_ERRORS
from flyq.client.producer.failures.delivery_errors import report_failed_records
from flyq.client.producer.failures.registry import process_producers
from flyq.client.producer.transactions.writer import TransactionalWriter
from flyq.client.producer.writer import Writer
from flyq.model.errors import BufferFull, ClientClosed, FlyqError, UsageError
from flyq.sync.boundary import Background
from flyq.sync.deadline import Waiter, seconds_left
from flyq.sync.delivery import Delivery, DeliveryCallback
from flyq.sync.handoff import Handoff
from flyq.sync.queued_record import QueuedRecord

_MAX_RECORDS_PER_ITERATION = 30_000
"""The most records passed to the producer in one loop iteration. An application thread sends fewer than this before it
must release the GIL, so the loop keeps up."""
_SEND_RATE_CHECK_SECONDS = 0.001
"""Seconds between checks of the send rate, from which adaptive batching chooses the linger time. If each loop
iteration checked, application threads might not get the GIL between two checks, and a busy producer would look idle.
"""


class Inbox(Handoff):
    """Queues records for one producer. Any thread may call the methods above "in the loop"."""

    __slots__ = ("_close_task", "_next_step", "_space_waiter", "keep_callback")

    def __init__(self, background: Background, writer: Writer | TransactionalWriter) -> None:
        super().__init__(background, writer, self.process)
        # Returns True for a delivery callback that it will run in place of the callback thread.
        self.keep_callback: Callable[[Delivery, DeliveryCallback], bool] | None = None
        self._next_step: asyncio.Handle | None = None
        self._space_waiter: asyncio.Task[None] | None = None
        self._close_task: asyncio.Task[None] | None = None
        writer.sender.load_check_interval = _SEND_RATE_CHECK_SECONDS
        producers = process_producers().open
        if isinstance(writer, Writer) and writer in producers:  # the queued records count too
            producers[writer] = producers[writer]._replace(
                flush=self.flush,
                is_idle=lambda: False,  # a call may be on its way to the loop
                undelivered=lambda: self._queued_count() + writer.undelivered_count(),
            )

    @property
    def has_ended(self) -> bool:
        """Whether the inbox and the producer are closed, so that every delivery has completed."""
        return self._close_task is not None and self._close_task.done()

    def put_and_wait(self, record: QueuedRecord, *, for_result: bool) -> None:
        """Append a record, and wait until the producer has it or has its result. An interrupted wait withdraws it."""
        self.background.check_may_wait()
        limit = seconds_left()
        if not self._offer(record, Waiter(), limit, for_result, self._skip_withdrawn):
            message = f"the producer did not accept the record for {record.topic} within {limit:g} s"
            raise TimeoutError(f"{self.writer.explain_pending(message)}; the record was not sent")
        if for_result and ((inner := record.inner) is None or not inner.done):
            raise self.unacknowledged(record, limit)

    def unacknowledged(self, record: QueuedRecord, limit: float) -> TimeoutError:
        message = f"the record for {record.topic} was not acknowledged within {limit:g} s"
        if (inner := record.inner) is None:
            message += "; it may still be delivered"
        return TimeoutError(self.writer.explain_pending(message, inner))

    def _queued_count(self) -> int:
        return sum(isinstance(entry, QueuedRecord) for entry in self.remaining())

    def flush_soon(self) -> None:
        self.background.call_soon(lambda: self.background.spawn(self.flush()))

    # -- in the loop --------------------------------------------------------------------------------------

    def add_waiter(self, record: QueuedRecord, waiter: Waiter) -> None:
        """Wake a thread once the record is complete, and send that without delay."""
        if (inner := record.inner) is not None and inner.done:
            waiter.wake()
            return
        record.add_waiter(waiter)
        if inner is None:
            self.process()
        else:
            self._expedite(inner)

    def _expedite(self, delivery: batch.Delivery) -> None:
        """Send a record without waiting for its batch to fill."""
        accumulator = self.writer.accumulator
        accumulator.expedite(delivery._batch, self.background.loop.time())
        self.writer.sender.schedule_send(accumulator.wake_at)

    async def drain(self) -> None:
        """Wait until all records queued so far have been passed to the producer or have failed."""
        barrier: asyncio.Future[None] = self.background.loop.create_future()
        self.add_barrier(barrier)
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
            count = self._queued_count()
            self.writer.failures.add(batch.Batch.failed("", count, UsageError(f"the record cannot be sent: {error!r}")))

    def process(self) -> None:
        """Pass the queued records to the producer, in steps, until none is left. Further calls are harmless."""
        if self._space_waiter is not None:
            return
        if self._next_step is not None:
            self._next_step.cancel()
            self._next_step = None
        if self.is_idle():
            return
        if (blocked := self._transfer(min(self.entry_count, _MAX_RECORDS_PER_ITERATION))) is None:
            self._next_step = self.background.loop.call_soon(self.process)
        else:
            self._space_waiter = self.background.spawn(self._wait_to_take(blocked.topic, blocked.space))

    def _transfer(self, count: int, error: FlyqError | None = None) -> QueuedRecord | None:
        """Give up to `count` records to the producer, or fail them. Stops at one that must wait, and returns it."""
        while count and self.entry_count:
            if error is None and (appender := self._usable_appender()) is not None:
                count -= self.append_to(appender, count)
                if not count or not self.entry_count:
                    break
            entry = self.first()
            if not isinstance(entry, QueuedRecord):
                if not entry.done():
                    entry.set_result(None)
            elif not self._take(entry, error):
                return entry
            self.remove_first()
            count -= 1
        return None

    def _usable_appender(self) -> Appender | None:
        """Return the writer's appender, unless `_take` must give each record its error."""
        writer = self.writer
        is_open = not writer.is_closed and (isinstance(writer, Writer) or writer.accepts_sends())
        return writer.appender if is_open else None

    def _take(self, record: QueuedRecord, error: FlyqError | None) -> bool:
        """Pass on or fail one record, unless its sender has withdrawn it. Return False if it must wait."""
        if error is None and self.writer.unrouted.should_pause(record.topic):
            return False
        waiter, for_result = None, False
        if (waits := record.waits) is not None and waits.claim is not None:
            size = min(record.space, self.writer.settings.buffer_memory)
            if waits.claim and error is None and not (self.writer.is_closed or self.writer.accumulator.has_room(size)):
                return False  # checked first, so that the sender can still withdraw the record
            try:
                waiter, for_result = waits.claim.pop()
            except IndexError:
                return True
            waits.claim = None
            if for_result:
                record.when_done(partial(record.give_outcome, waiter))
        try:
            if error is None:
                self._pass_to_producer(record, is_awaited=for_result or bool(waits and waits.waiters))
            else:
                self._fail(record, error)
        except BufferFull:
            return False
        finally:
            if waiter is not None and not for_result:
                waiter.wake()
        self.count_as_taken(record)
        return True

    def _pass_to_producer(self, record: QueuedRecord, *, is_awaited: bool) -> None:
        """Raises only `BufferFull`; any other error fails the delivery."""
        writer = self.writer
        try:
            inner = writer.send_or_defer(record.copy())  # the writer may keep it, but the original is freed
        except BufferFull:
            raise
        except FlyqError as error:
            if isinstance(writer, Writer) and not is_awaited:  # otherwise a transaction or the caller raises it
                report_failed_records(writer._cluster.events, record.topic, -1, 1, error)
            self._fail(record, error)
        except APPLICATION_ERRORS as error:  # any escaping error would block the later records forever
            self._fail(record, UsageError(f"the record cannot be sent: {error!r}"))
        else:
            record.follow(inner)
            if is_awaited:
                self._expedite(inner)

    def _fail(self, record: QueuedRecord, error: FlyqError) -> None:
        """Fail a record that never reached the producer."""
        failed = batch.Batch.failed(record.topic, 1, error, record.caller)
        self.writer.failures.add(failed)
        record.follow(batch.Delivery(failed, 0))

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
