"""Writes a synchronous producer's records in one process.

They pass through a thread-safe queue, the `Inbox`, to an asyncio writer that runs in the background thread.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, TypeAlias

from flyq.client.producer.batch import EMPTY_SIZE
from flyq.client.producer.callers import acting_for, current_caller
from flyq.client.producer.failures.exit_status import failing_exit_if_uncaught
from flyq.client.producer.final_flush import closing_producers
from flyq.client.producer.results import SendResults
from flyq.client.producer.unrouted import FIRST_SEND_SECONDS
from flyq.client.producer.writer import Writer
from flyq.client.records import RecordMetadata
from flyq.client.serialization import Prepare, Record, as_sequence
from flyq.host.clock import SystemClock, boot_time
from flyq.host.concurrency import threads
from flyq.model.errors import BufferFull, ClientClosed, DeliveryTimeout, UsageError
from flyq.model.limits import MIB
from flyq.sync.boundary import Call
from flyq.sync.connection import Connection
from flyq.sync.deadline import seconds_left
from flyq.sync.delivery import Delivery
from flyq.sync.inbox import Inbox
from flyq.sync.queued_record import QueuedRecord, queued_record

_clock = SystemClock()
_wall_ms = _clock.wall_ms
_INBOX_THROTTLE_BYTES = MIB
"""Above this many bytes in the inbox, `send` sleeps briefly once per millisecond to release the GIL. Otherwise the
event loop's thread would wait 5 ms for the GIL after each system call."""
_PAUSE_SECONDS = 0.00005
_FLUSH_GRACE_SECONDS, _CLOSE_GRACE_SECONDS = 0.5, 5.0
"""How long after its `timeout_ms` a call waits for the loop, which reports that timeout with more detail."""

FastPath: TypeAlias = Callable[[Any, Any, Any, Any, Any, Any], Delivery | None]
"""Takes the fields of a `Record`. Returns None for a record that must go through the writer."""


class BlockingWriter:
    """The implementation of a connected `Producer` without transactions, which documents the methods."""

    def __init__(self, connection: Connection, inbox: Inbox) -> None:
        self._connection = connection
        self._inbox = inbox
        self.background = inbox.background
        self._inner = inbox.writer
        self.final_flush = inbox.writer.final_flush
        self.fast_path: FastPath = inbox.send
        # At least as many as the buffer holds records, so that the completion of one backlog refuses no send.
        self._max_callbacks = max(10_000, self._inner.settings.buffer_memory // EMPTY_SIZE)

    def send_nowait(self, record: Record) -> Delivery:
        if (waiting := len(self.background.callbacks.pending)) > self._max_callbacks:
            raise BufferFull(f"{waiting} delivery callbacks are waiting to run; use send() or room() to wait")
        inbox = self._inbox
        inbox.now_ms = now_ms = _wall_ms()
        if not inbox.put(queued := queued_record(record, now_ms)):
            raise BufferFull(
                f"{inbox.buffered_bytes} of buffer_memory={self._inner.settings.buffer_memory} bytes are in use, "
                f"with no room for {queued.space} more; use send() or room() to wait, or increase buffer_memory"
            )
        return Delivery(inbox, queued)

    def send(self, record: Record) -> Delivery:
        callbacks, inbox = self.background.callbacks, self._inbox
        if len(callbacks.pending) > self._max_callbacks and not callbacks.wait(seconds_left()):
            raise TimeoutError("earlier delivery callbacks were still waiting to run; the record was not sent")
        if (now_ms := _wall_ms()) != inbox.now_ms and inbox.waiting_bytes > _INBOX_THROTTLE_BYTES:
            time.sleep(0 if threads.in_loop_thread() else _PAUSE_SECONDS)
            now_ms = _wall_ms()
        inbox.now_ms = now_ms
        self._raise_refusal(queued := queued_record(record, now_ms))
        if not inbox.put(queued):
            if threads.in_loop_thread():  # a finalizer there cannot wait, and could not handle an error
                inbox.put(queued, if_fits=False)
            else:
                inbox.put_and_wait(queued, for_result=False)
        return Delivery(inbox, queued)

    def _raise_refusal(self, record: QueuedRecord) -> None:
        """Raise what the metadata predicts. Only a topic's first send, or a doubtful record, waits for the loop."""
        inner = self._inner
        if not isinstance(inner, Writer) or not inner.settings.reports_failures or not isinstance(record.topic, str):
            return
        queues, seconds = inner.sender.topics.cached(record.topic), inner.unrouted.seconds_to_wait(record.topic)
        if threads.in_loop_thread() or not (seconds if queues is None else queues.may_refuse(record)):
            return
        self._check_open()
        call = Call(self.background, partial(inner.find_refusal, record, seconds), "send()")
        # A caller that cannot wait, because of its deadline or a lock of `logging`, buffers the record unchecked.
        with suppress(TimeoutError, UsageError):
            call.run(seconds or FIRST_SEND_SECONDS)
        if call.result and (error := call.result.pop()) is not None:
            raise error

    def send_and_wait(self, record: Record) -> RecordMetadata:
        self._inbox.put_and_wait(queued := queued_record(record, _wall_ms()), for_result=True)
        return Delivery(self._inbox, queued).result()

    def send_many(self, topic: str, records: Sequence[Any], partition: int | None, prepare: Prepare) -> SendResults:
        async def send() -> SendResults:
            acting_for.set(caller)
            await self._inbox.drain()
            return await self._inner.send_many(topic, prepared, partition, as_sequence)

        def explain(message: str) -> str:
            return self._inner.explain_pending(f"{message}; some of the records for {topic} may still be delivered")

        self._check_open()
        prepared, caller = prepare(records), current_caller()
        return Call(self.background, send, "send_many()", explain).get()

    def room(self, size: int) -> None:
        async def wait() -> None:
            await self._inbox.drain()
            await self._inner.room(size)

        self._check_open()
        Call(self.background, wait, "room()", self._inner.explain_pending).run()
        if (callbacks := self.background.callbacks).pending and not callbacks.wait(seconds_left()):
            raise TimeoutError("room() timed out waiting for delivery callbacks")

    def flush(self, timeout_ms: int | None) -> None:
        began = boot_time()
        self.wait_for_outcomes(timeout_ms)
        with failing_exit_if_uncaught():
            self._inner.failures.end_flush(current_caller(), began)

    def wait_for_outcomes(self, timeout_ms: int | None) -> None:
        async def flush() -> bool:
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    await self._inbox.flush()
                    return True
            return False

        if self._inbox.has_ended or (threads.in_loop_thread() and not self._inbox.buffered_bytes):
            return
        seconds = None if timeout_ms is None else timeout_ms / 1000
        limit = None if seconds is None else seconds + _FLUSH_GRACE_SECONDS
        started = _clock.monotonic()
        call = Call(self.background, flush, "flush()", self._inner.explain_pending)
        if not call.run(limit) or not call.result[0]:
            message = f"flush timed out with {self._inbox.buffered_bytes} bytes undelivered after {timeout_ms} ms"
            raise DeliveryTimeout(self._inner.explain_pending(message))
        elapsed = _clock.monotonic() - started
        self._flush_callbacks(None if limit is None else limit - elapsed)

    def _flush_callbacks(self, seconds: float | None) -> None:
        callbacks = self.background.callbacks
        if not callbacks.pending or callbacks.wait(seconds_left(seconds)):
            return
        message = "flush timed out: its records are acknowledged or have failed, but callbacks are still running"
        if seconds is None or seconds_left() == 0:  # the limit was that of `flyq.sync.timeout`
            raise TimeoutError(message)
        raise DeliveryTimeout(message)

    def close(self, timeout_ms: int | None) -> None:
        seconds = self._connection.close_timeout if timeout_ms is None else timeout_ms / 1000
        with closing_producers([self.final_flush]):
            if not self._inbox.has_ended:
                # An earlier call may have a longer timeout.
                limit = None if self._inbox.closed else seconds + _CLOSE_GRACE_SECONDS
                self.final_flush.limit(timeout_ms)  # at once, because a blocked loop would not apply it
                self._connection.close_part(self._inbox.finish, limit, [self._inbox])

    async def close_dropped(self) -> None:
        """Close after garbage collection. The application set no time limit, so the records keep theirs."""
        await self._inbox.flush()
        await self._inbox.finish()

    def _check_open(self) -> None:
        self.background.check_process()
        if self._inbox.closed:
            raise ClientClosed("the producer is closed")

    @property
    def is_closed(self) -> bool:
        return self._inbox.closed or self._inner.is_closed
