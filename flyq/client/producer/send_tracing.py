"""Runs the send calls of both clients in spans, while tracing is on."""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Any, TypeVar

from flyq.client import tracing
from flyq.client.producer.results import SendResults
from flyq.client.records import RecordMetadata
from flyq.client.serialization import Prepare, Record
from flyq.host.clock import SystemClock

if TYPE_CHECKING:
    from flyq.client.tracing.spans import SendSpan, Tracer

T = TypeVar("T")

TRACING_API = "opentelemetry.trace"
"""Tracing is off until the application has imported this module."""

_wall_ms = SystemClock().wall_ms


class SendTracing:
    """Notices within a millisecond that tracing is on, which may be long after the producer was created.

    `on_active` must then disable the producer's fast path, which does not call `start`.
    """

    def __init__(self, client_id: str, on_active: Callable[[], None]) -> None:
        self._client_id = client_id
        self._on_active = on_active
        self._off_at_ms = -1

    def start(self) -> Trace | None:
        """Return the trace of a send call, or None if tracing is off."""
        if TRACING_API not in sys.modules or (now := _wall_ms()) == self._off_at_ms:
            return None
        if (tracer := tracing.active()) is None:
            self._off_at_ms = now
            return None
        self._on_active()
        return Trace(tracer, self._client_id)


class Trace:
    """The span of one send call. It starts in the caller's context, and ends when the outcome is known."""

    def __init__(self, tracer: Tracer, client_id: str) -> None:
        self._tracer = tracer
        self._client_id = client_id
        self._span: SendSpan | None = None

    def add_to(self, record: Record) -> Record:
        """Start the span, and return the record with its trace headers."""
        topic, value, key, headers, partition, timestamp = record
        headers, self._span = self._tracer.start_send(topic, headers, self._client_id)
        return topic, value, key, headers, partition, timestamp

    def add_after(self, prepare: Prepare, topic: str) -> Prepare:
        """Like `add_to`, for `send_many`. Only serialized records show which tuples are values."""

        def prepare_and_trace(records: Sequence[Any]) -> Sequence[Any]:
            traced, self._span = self._tracer.start_send_many(topic, prepare(records), self._client_id)
            return traced

        return prepare_and_trace

    def call(self, send: Callable[..., T], *args: Any) -> T:
        try:
            result = send(*args)
        except BaseException as error:
            self._end(error)
            raise
        self._end(result)
        return result

    async def watch(self, sending: Awaitable[T]) -> T:
        try:
            result = await sending
        except BaseException as error:
            self._end(error)
            raise
        self._end(result)
        return result

    def _end(self, outcome: Any) -> None:
        if self._span is None:
            return
        if isinstance(outcome, RecordMetadata | BaseException):
            self._span.end(outcome)
        elif isinstance(outcome, SendResults):
            self._span.end(outcome._peek_error())
        else:
            outcome._add_callback(self._span.on_done)
