"""Creates `send` and `process` spans by OpenTelemetry's messaging conventions, and carries their context in headers."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

from opentelemetry import context, propagate, trace
from opentelemetry.context import Context
from opentelemetry.trace import Link, Span, SpanKind, StatusCode

from flyq.client.records import AnyRecord, RecordMetadata
from flyq.model.limits import MAX_HEADERS_PER_RECORD
from flyq.records.message import Message
from flyq.version import __version__

_suppressed: ContextVar[bool] = ContextVar("flyq_tracing_suppressed", default=False)


class SendSpan:
    """The span of a send. End it once, from any thread."""

    __slots__ = ("_span",)

    def __init__(self, span: Span) -> None:
        self._span = span

    def end(self, outcome: RecordMetadata | BaseException | None = None) -> None:
        if isinstance(outcome, BaseException):
            _mark_failed(self._span, outcome)
        elif outcome is not None and outcome.offset >= 0:
            self._span.set_attributes(_position(outcome))
        self._span.end()

    def on_done(self, delivery: Any) -> None:
        """A callback for `Delivery.add_done_callback`."""
        self.end(delivery._peek())


class Tracer:
    """FlyQ's spans for one tracer provider. Thread-safe."""

    def __init__(self, tracer: trace.Tracer) -> None:
        self._tracer = tracer

    @classmethod
    def of(cls, provider: Any) -> Tracer | None:
        """Return None if the provider is the API's placeholder, or is disabled."""
        tracer = provider.get_tracer("flyq", __version__)
        return None if isinstance(tracer, trace.ProxyTracer | trace.NoOpTracer) else cls(tracer)

    def headers(self) -> list[tuple[str, bytes]]:
        return _inject(context.get_current())

    # -- sending ---------------------------------------------------------------------------------------------

    def start_send(self, topic: str, headers: Any, client_id: str = "") -> tuple[Any, SendSpan]:
        """Start the span of one record, in the caller's thread. Return the headers to send, and the span.

        A record that already belongs to another trace, such as an outbox row, stays in it and keeps its headers.
        Invalid headers are returned unchanged, for the producer to reject.
        """
        if _suppressed.get() or (pairs := _as_pairs(headers)) is None:
            return headers, SendSpan(trace.INVALID_SPAN)
        if (carried := _other_trace(pairs)) is not None:
            return pairs, SendSpan(self._send_span(topic, client_id, carried, _links(context.get_current())))
        span = self._send_span(topic, client_id, None, [])
        return _replace(pairs, _inject(trace.set_span_in_context(span))), SendSpan(span)

    def start_send_many(self, topic: str, records: Sequence[Any], client_id: str = "") -> tuple[list[Any], SendSpan]:
        """Like `start_send`, with one span for the serialized records of `send_many`."""
        if _suppressed.get() or not records:
            return list(records), SendSpan(trace.INVALID_SPAN)
        span = self._send_span(topic, client_id, None, [])
        span.set_attribute("messaging.batch.message_count", len(records))
        added = _inject(trace.set_span_in_context(span))

        def traced(headers: Any = None) -> Any:
            if (pairs := _as_pairs(headers)) is None:
                return headers
            if (carried := _other_trace(pairs)) is None:
                return _replace(pairs, added)
            span.add_link(trace.get_current_span(carried).get_span_context())
            return pairs

        def with_headers(record: Any) -> Any:
            if isinstance(record, Message):
                return Message(record.value, record.key, traced(record.headers), record.timestamp)
            if isinstance(record, tuple) and len(record) in (2, 3):
                return (*record[:2], traced(*record[2:]))
            return (None, record, added) if isinstance(record, bytes | bytearray | memoryview | None) else record

        return list(map(with_headers, records)), SendSpan(span)

    def _send_span(self, topic: str, client_id: str, parent: Context | None, links: list[Link]) -> Span:
        attributes = _attributes("send", str(topic), client_id)
        return self._tracer.start_span(f"send {topic}", parent, SpanKind.PRODUCER, attributes, links)

    @contextmanager
    def suppressed(self) -> Iterator[None]:
        """Give the sends in this block neither a span nor headers."""
        token = _suppressed.set(True)
        try:
            yield
        finally:
            _suppressed.reset(token)

    # -- handling --------------------------------------------------------------------------------------------

    @contextmanager
    def process(
        self, records: Sequence[AnyRecord], group_id: str, client_id: str, attempt: int, previous: Context | None
    ) -> Iterator[Context]:
        """Run one attempt in a span, and yield its context.

        The parent is the record's send or else the `previous` attempt, but never the span that started the consumer.
        Several records may belong to different traces, so their span only links to their sends.
        """
        record = records[0]
        attributes = _attributes("process", record.topic, client_id) | _position(record)
        if len(records) == 1:
            parent = _extract(record.headers)
            links = _links(parent)
            if not links and previous is not None:
                parent = previous
        else:
            parent = previous or Context()
            sends = {
                link.context.span_id: link
                for each in records
                if each.headers
                for link in _links(_extract(each.headers))
            }
            links = list(sends.values())
            attributes["messaging.batch.message_count"] = len(records)
        attributes |= {"messaging.consumer.group.name": group_id, "messaging.flyq.attempt": attempt}
        span = self._tracer.start_span(f"process {record.topic}", parent, SpanKind.CONSUMER, attributes, links)
        current = trace.set_span_in_context(span, parent)
        try:
            with self.within(current):
                yield current
        except BaseException as error:
            _mark_failed(span, error)
            raise
        finally:
            span.end()

    @staticmethod
    def fail_current(error: BaseException) -> Context:
        """Mark the current span as failed, and return its context."""
        _mark_failed(trace.get_current_span(), error)
        return context.get_current()

    @staticmethod
    @contextmanager
    def within(current: Context | None) -> Iterator[None]:
        """Make a context the current one. None stands for the empty context."""
        token = context.attach(current or Context())
        try:
            yield
        finally:
            context.detach(token)

    def bind(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """Return a function that runs in the current trace, also in another thread or process."""
        return _Bound(function, context.get_current())


class _Bound:
    def __init__(self, function: Callable[..., Any], current: Context) -> None:
        self._function = function
        self._context = current

    def __call__(self, *args: Any) -> Any:
        with Tracer.within(self._context):
            return self._function(*args)

    def __getstate__(self) -> tuple[Any, Any]:
        return self._function, _inject(self._context)  # a span cannot be pickled

    def __setstate__(self, state: tuple[Any, Any]) -> None:
        self._function, self._context = state[0], _extract(state[1])


def _attributes(operation: str, topic: str, client_id: str) -> dict[str, str | int]:
    attributes: dict[str, str | int] = {
        "messaging.system": "flyq",
        "messaging.operation.name": operation,
        "messaging.operation.type": operation,
        "messaging.destination.name": topic,
    }
    if client_id:
        attributes["messaging.client.id"] = client_id
    return attributes


def _position(record: AnyRecord | RecordMetadata) -> dict[str, str | int]:
    return {"messaging.destination.partition.id": str(record.partition), "messaging.kafka.offset": record.offset}


def _mark_failed(span: Span, error: BaseException) -> None:
    kind = type(error)
    span.set_attribute("error.type", f"{kind.__module__}.{kind.__qualname__}".removeprefix("builtins."))
    try:
        span.set_status(StatusCode.ERROR, str(error))
        span.record_exception(error)
    except Exception:  # the exception's __str__ failed
        span.set_status(StatusCode.ERROR)


def _links(target: Context) -> list[Link]:
    span = trace.get_current_span(target).get_span_context()
    return [Link(span)] if span.is_valid else []


def _as_pairs(headers: Any) -> list[Any] | None:
    """Return the headers as a list of pairs, or None if they are invalid."""
    if not isinstance(headers, Mapping | list | tuple | None):
        return None
    pairs = list(headers.items() if isinstance(headers, Mapping) else headers or ())
    valid = all(isinstance(pair, tuple | list) and len(pair) == 2 and isinstance(pair[0], str) for pair in pairs)
    return pairs if valid else None


def _inject(source: Context) -> list[tuple[str, bytes]]:
    carrier: dict[str, str] = {}
    propagate.inject(carrier, source)
    return [(name, value.encode()) for name, value in carrier.items()]


def _extract(headers: Sequence[tuple[str, Any]]) -> Context:
    """Return the context in the headers. As in Kafka's Java instrumentation, the last header of a name counts."""
    carrier = {
        name: value if isinstance(value, str) else value.decode("latin-1")
        for name, value in headers
        if isinstance(value, str | bytes)
    }
    try:
        return propagate.extract(carrier, Context()) if carrier else Context()
    except Exception:  # a header that a propagator cannot parse must not fail the record
        return Context()


def _other_trace(headers: Sequence[tuple[str, Any]]) -> Context | None:
    """Return the context in the headers if it belongs to another trace than the current one."""
    if not headers:
        return None
    carried = _extract(headers)
    span = trace.get_current_span(carried).get_span_context()
    return carried if span.is_valid and span.trace_id != trace.get_current_span().get_span_context().trace_id else None


def _replace(headers: list[Any], added: list[tuple[str, bytes]]) -> list[Any]:
    names = dict(added)
    merged = [pair for pair in headers if pair[0] not in names] + added
    return merged if len(merged) <= MAX_HEADERS_PER_RECORD else headers
