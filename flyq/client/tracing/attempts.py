"""Keeps a record's attempts, their log messages and its dead letter in one trace."""

from __future__ import annotations

import inspect
from collections import OrderedDict
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import TYPE_CHECKING, Any

from flyq.client.coroutines import run_returned
from flyq.client.records import AnyRecord, Handler

if TYPE_CHECKING:
    from opentelemetry.context import Context

    from flyq.client.tracing.spans import Tracer

_MAX_FAILURES = 1_000
"""How many failed attempts are remembered. Another process may make the next attempt, so some are never removed."""


class AttemptSpans:
    """The `process` spans of one run. Without a tracer, its methods change nothing."""

    def __init__(
        self, tracer: Tracer | None, group_id: bytes, client_id: str, on_plain_call: Callable[[], None]
    ) -> None:
        self._on_plain_call = on_plain_call  # a wrapped handler no longer shows whether it is asynchronous
        self._tracer = tracer
        self._group_id = group_id.decode(errors="backslashreplace")
        self._client_id = client_id
        self._failed: OrderedDict[tuple[str, int, int], Context] = OrderedDict()

    def wrap(self, handler: Handler[Any, Any], attempt: int) -> Handler[Any, Any]:
        """Return a handler that calls `handler` in a span."""
        return handler if self._tracer is None else partial(self._call, self._tracer, handler, attempt)

    async def _call(self, tracer: Tracer, handler: Handler[Any, Any], attempt: int, record: AnyRecord) -> None:
        key = record.topic, record.partition, record.offset
        with tracer.process(record, self._group_id, self._client_id, attempt, self._failed.pop(key, None)) as context:
            try:
                if inspect.isawaitable(result := handler(record)):
                    await run_returned(await result)
                else:
                    self._on_plain_call()
            except BaseException:
                self._failed[key] = context
                if len(self._failed) > _MAX_FAILURES:
                    self._failed.popitem(last=False)
                raise

    def bind(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """Return a function that continues the current trace in an executor."""
        return function if self._tracer is None else self._tracer.bind(function)

    def after_failure(self, record: AnyRecord) -> AbstractContextManager[None]:
        """Make the record's failed attempt the current span."""
        if self._tracer is None:
            return nullcontext()
        return self._tracer.within(self._failed.get((record.topic, record.partition, record.offset)))
