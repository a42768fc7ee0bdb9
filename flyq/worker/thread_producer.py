"""The producer of a worker's plain handlers. Their threads queue records without a switch to the event loop.

It is a `flyq.sync.Producer` on the worker's own client and loop. Like the producer of an isolated handler, it runs a
handler's delivery callbacks before the record is finished.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from datetime import timedelta
from functools import partial, wraps
from typing import Any

from flyq.client.api import Client
from flyq.client.coroutines import start_returned
from flyq.client.events import log
from flyq.client.handlers.call import current_call
from flyq.client.producer.checked_record import check_record
from flyq.client.producer.failures.misuse import misuse
from flyq.client.producer.final_flush import closing_producers
from flyq.client.producer.writer import Writer
from flyq.client.serialization import Record, RecordSerializer, Serializer
from flyq.host.raw import wall_ms
from flyq.model.errors import ClientForked, UsageError
from flyq.sync.connection import Connection
from flyq.sync.delivery import Delivery, DeliveryCallback
from flyq.sync.hosted import HostedClient, hosting
from flyq.sync.inbox import Inbox
from flyq.sync.producer import Producer
from flyq.sync.writer import BlockingWriter


class _HandlerWriter(BlockingWriter):
    """Its `send_nowait` raises for a record that is known to be too large, or to name a missing partition."""

    def __init__(self, connection: Connection, inbox: Inbox) -> None:
        super().__init__(connection, inbox)
        assert isinstance(inbox.writer, Writer)
        self._plain = inbox.writer
        self.fast_path = self._put

    def _put(self, topic: Any, value: Any, key: Any, headers: Any, partition: Any, timestamp: Any) -> Delivery | None:
        if (call := current_call.get()) is not None and call.is_abandoned:
            return None
        return self._inbox.send(topic, value, key, headers, partition, timestamp)

    def send_nowait(self, record: Record) -> Delivery:
        checked = check_record(record, wall_ms())
        queues = self._plain.sender.topics.cached(checked.topic) if isinstance(checked.topic, str) else None
        if queues is not None and queues.may_refuse(checked):
            self._connection.run("send_nowait()", self._plain.checks.check, checked, with_rules=False)
        return super().send_nowait(record)


class ThreadProducer(Producer[Any, Any]):
    """Create it with `thread_producer`, and pass the handler through `wrap`."""

    _writer_type = _HandlerWriter

    def __init__(self, client: HostedClient, serializer: RecordSerializer | None) -> None:
        inner = client._connection.inner.producer()
        super().__init__(client, inner.settings, serializer)
        self._callbacks: dict[int, list[tuple[Delivery, DeliveryCallback]]] = {}  # by the thread of a running handler
        self._handler_writer = self._adopt(client._connection, inner)
        self._handler_writer._inbox.keep_callback = self._keep_callback

    def _connected(self) -> BlockingWriter:
        background = self._handler_writer.background
        if background.forked:
            raise ClientForked("a handler's producer belongs to the worker's process; create a client after the fork")
        if asyncio._get_running_loop() is background.loop:
            raise misuse("a plain function gets a blocking producer; make the handler and its decorators `async def`")
        if (call := current_call.get()) is not None and call.is_abandoned:
            raise UsageError("the handler's attempt has ended, so its producer sends no more records")
        return self._handler_writer

    def wrap(self, handler: Callable[..., Any]) -> Callable[..., Any]:
        """Return a handler that also runs the delivery callbacks which `handler` has added."""
        callbacks = self._callbacks

        @wraps(handler)
        def call(record: Any, producer: Any) -> Any:
            thread = threading.get_ident()
            added = callbacks[thread] = []
            try:
                result = handler(record, producer=producer)
                if added:
                    self._run_callbacks()
                return result
            finally:
                del callbacks[thread]

        return call

    def _keep_callback(self, delivery: Delivery, callback: DeliveryCallback) -> bool:
        if (added := self._callbacks.get(threading.get_ident())) is not None:
            added.append((delivery, callback))
        return added is not None

    def _run_callbacks(self) -> None:
        added = self._callbacks.get(threading.get_ident())
        while added and not self._handler_writer.background.forked:
            delivery, callback = added.pop(0)
            delivery.exception()
            try:
                start_returned(callback(delivery), "a delivery callback")
            except Exception:
                log.exception("a delivery callback failed")

    def _wait_for_outcomes(self, timeout_ms: int | timedelta | None) -> None:
        self._connected()
        super()._wait_for_outcomes(timeout_ms)
        self._run_callbacks()


@asynccontextmanager
async def thread_producer(
    client: Client, key_codec: Serializer[Any] | None = None, value_codec: Serializer[Any] | None = None
) -> AsyncIterator[ThreadProducer]:
    """Open the producer in the running loop. It closes like an asyncio producer at the end of its block."""
    async with hosting(client) as hosted:
        wait = partial(hosted._connection.run, "registering a schema")
        if serializer := RecordSerializer.of(key_codec, value_codec, client._access, wait):
            lock = threading.RLock()  # a codec need not be thread-safe
            serializer.key = partial(_call_with_lock, lock, serializer.key)
            serializer.value = partial(_call_with_lock, lock, serializer.value)
        producer = ThreadProducer(hosted, serializer)
        writer = producer._handler_writer
        try:
            yield producer
        except BaseException as error:
            writer.final_flush.note_end(error)
            raise
        finally:
            with closing_producers([writer.final_flush]):
                await writer._inbox.finish()


def _call_with_lock(lock: threading.RLock, serialize: Callable[[str, Any], Any], topic: str, item: Any) -> Any:
    with lock:
        return serialize(topic, item)
