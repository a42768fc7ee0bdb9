"""Writes a synchronous producer's records in one process.

They pass through a thread-safe queue, the `Inbox`, to an asyncio writer that runs in the background thread.
"""

from __future__ import annotations

import asyncio
import threading
import time
from asyncio import _get_running_loop
from collections.abc import Sequence
from typing import Any

from flyq.client.producer.batch import EMPTY_SIZE
from flyq.client.producer.columns import encode_headers
from flyq.client.producer.results import SendResults
from flyq.client.records import RecordMetadata
from flyq.client.serialization import Prepare, Record, as_sequence
from flyq.host.clock import SystemClock
from flyq.model.errors import BufferFull, ClientClosed, DeliveryTimeout, FlyqError
from flyq.model.limits import MIB
from flyq.records.builder import check_timestamp, record_size
from flyq.sync.deadline import seconds_left
from flyq.sync.delivery import Delivery, Inbox

_wall_ms = SystemClock().wall_ms
_INBOX_THROTTLE_BYTES = MIB
"""Above this many bytes in the inbox, `send` sleeps briefly once per millisecond to release the GIL. Otherwise the
event loop's thread would wait 5 ms for the GIL after each system call."""
_PAUSE_SECONDS = 0.00005


class BlockingWriter:
    """The implementation of a connected `Producer` without transactions, which documents the methods."""

    def __init__(self, inbox: Inbox) -> None:
        self._inbox = inbox
        self.background = inbox.background
        self._inner = inbox.writer

    def send_nowait(self, record: Record) -> Delivery:
        # `handoff` is the compiled fast path. Its `put` returns None if the Python code below must handle the record,
        # which is always the case once the clock has moved past the millisecond `handoff.now_ms`.
        handoff = self._inbox.handoff
        if handoff is not None:
            delivery = handoff.put(*record)
            if delivery is not None:
                return delivery
            handoff.now_ms = _wall_ms()
        delivery = self._delivery(record)
        if not self._inbox.try_put(delivery):
            raise BufferFull(
                f"{self.buffered_bytes} of buffer_memory={self._inner.settings.buffer_memory} bytes are in use, with "
                f"no room for {delivery._size} more; use send() or room() to wait, or increase buffer_memory"
            )
        return delivery

    def send(self, record: Record) -> Delivery:
        # `handoff` is the compiled fast path; see `send_nowait`.
        handoff = self._inbox.handoff
        if handoff is not None and _get_running_loop() is None:
            delivery = handoff.put(*record)
            if delivery is not None:
                return delivery
            if _wall_ms() != handoff.now_ms and self._inbox.waiting_bytes > _INBOX_THROTTLE_BYTES:
                time.sleep(_PAUSE_SECONDS)
            handoff.now_ms = _wall_ms()
        self.background.check_thread()
        delivery = self._delivery(record)
        if not self._inbox.try_put(delivery):
            delivery._put_and_wait()
        return delivery

    def send_and_wait(self, record: Record) -> RecordMetadata:
        self.background.check_thread()
        delivery = self._delivery(record)
        done = threading.Lock()
        done.acquire()
        delivery._set_waiter(done.release)
        self._inbox.put(delivery)
        limit = seconds_left()
        if not done.acquire(timeout=limit):
            self.background.call_soon(delivery._withdraw)
            raise TimeoutError(
                f"the record for {record[0]} was not acknowledged within {limit:g} s; it may be in the log"
            )
        return delivery.result()

    def _delivery(self, record: Record) -> Delivery:
        topic, value, key, headers, partition, timestamp = record
        # `EMPTY_SIZE` is the size of a batch without records: the record may need a batch of its own.
        size = record_size(key, value, None) + EMPTY_SIZE
        encoded, header_size = encode_headers(headers) if headers else (b"", 0)
        stamp = _wall_ms() if timestamp is None else check_timestamp(timestamp)
        return Delivery(self._inbox, size + header_size, topic, value, key, encoded, partition, stamp)

    def send_many(self, topic: str, records: Sequence[Any], partition: int | None, prepare: Prepare) -> SendResults:
        async def send() -> SendResults:
            await self._inbox.drain()
            return await self._inner.send_many(topic, prepared, partition, as_sequence)

        self._check_open()
        prepared = prepare(records)
        try:
            return self.background.run(send)
        except TimeoutError as error:
            if isinstance(error, FlyqError):
                raise
            raise TimeoutError(f"{error}; some of the records for {topic} may still be delivered") from None

    def room(self, size: int) -> None:
        async def wait() -> None:
            await self._inbox.drain()
            await self._inner.room(size)

        self._check_open()
        self.background.run(wait)

    def flush(self, timeout_ms: int | None) -> None:
        self.background.run(self._flush, timeout_ms)

    async def _flush(self, timeout_ms: int | None) -> None:
        deadline = None if timeout_ms is None else self.background.loop.time() + timeout_ms / 1000
        try:
            async with asyncio.timeout_at(deadline):
                await self._inbox.drain()
        except TimeoutError:
            raise DeliveryTimeout(
                f"{self.buffered_bytes} bytes were still not delivered after {timeout_ms} ms"
            ) from None
        remaining_ms = None if deadline is None else max(0, round((deadline - self.background.loop.time()) * 1000))
        await self._inner.flush(remaining_ms)

    def close(self, timeout_ms: int | None) -> None:
        if not self._inbox.has_ended:
            self.background.run(self._inbox.finish, timeout_ms)

    def _check_open(self) -> None:
        self.background.check()
        if self._inbox.closed:
            raise ClientClosed("the producer is closed")

    @property
    def is_closed(self) -> bool:
        """Whether the producer is closed."""
        return self._inbox.closed or self._inner.is_closed

    @property
    def buffered_bytes(self) -> int:
        """The size of the undelivered records."""
        return self._inbox.buffered_bytes
