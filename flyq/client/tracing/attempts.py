"""Keeps a record's attempts, their log messages and its dead letter in one trace."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING, Any

from flyq.client.handler_batches import records_of
from flyq.client.records import AnyRecord

if TYPE_CHECKING:
    from opentelemetry.context import Context

    from flyq.client.tracing.spans import Tracer

_MAX_FAILURES = 1_000
"""How many failed attempts are remembered. Another process may make the next attempt, so some are never removed."""


class AttemptSpans:
    """The `process` spans of one run. Without a tracer, its methods change nothing."""

    def __init__(self, tracer: Tracer | None, group_id: bytes, client_id: str) -> None:
        self.is_on = tracer is not None
        self._tracer = tracer
        self._group_id = group_id.decode(errors="backslashreplace")
        self._client_id = client_id
        self._failed: OrderedDict[tuple[str, int, int], Context] = OrderedDict()

    def process(self, record: AnyRecord, attempt: int) -> AbstractContextManager[object]:
        """Make a new span for the attempt the current one."""
        if self._tracer is None:
            return nullcontext()
        previous = self._failed.pop((record.topic, record.partition, record.offset), None)
        return self._tracer.process(records_of(record), self._group_id, self._client_id, attempt, previous)

    def failed(self, record: AnyRecord, error: BaseException | None, summary: str) -> None:
        """Mark the current span as the record's failed attempt."""
        if self._tracer is not None:
            context = self._tracer.fail_current(Exception(summary) if error is None else error)
            self._failed[record.topic, record.partition, record.offset] = context
            if len(self._failed) > _MAX_FAILURES:
                self._failed.popitem(last=False)

    def bind(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """Return a function that continues the current trace in an executor."""
        return function if self._tracer is None else self._tracer.bind(function)

    def after_failure(self, record: AnyRecord) -> AbstractContextManager[None]:
        """Make the record's failed attempt the current span."""
        if self._tracer is None:
            return nullcontext()
        return self._tracer.within(self._failed.get((record.topic, record.partition, record.offset)))
