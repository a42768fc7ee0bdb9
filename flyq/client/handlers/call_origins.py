"""Gives a handler's call an origin, so that its flush covers the records of the threads and tasks that it starts."""

from __future__ import annotations

from collections.abc import Coroutine
from contextlib import suppress
from contextvars import copy_context
from math import inf
from typing import Any, Protocol

from flyq.client.handlers.call import Call, Series
from flyq.client.handlers.failure import Failure
from flyq.client.producer.origins import Origin, context_origin


class MakeAttempt(Protocol):
    def __call__(self, call: Call, series: Series | None = None) -> Coroutine[Any, Any, Failure | None]: ...


def with_origin(make: MakeAttempt) -> MakeAttempt:
    """Wrap `Attempts.make`. A producer with `raise_errors` may be created at any time, so each attempt checks."""

    def make_attempt(call: Call, series: Series | None = None) -> Coroutine[Any, Any, Failure | None]:
        return _make_with_origin(make, call, series) if Origin.is_needed else make(call, series)

    return make_attempt


class _Scope:
    """A `HandlerScope`. `call` becomes None, or its record would stay in memory while its output is undelivered."""

    __slots__ = ("__weakref__", "call")

    def __init__(self, call: Call) -> None:
        self.call: Call | None = call

    def __call__(self) -> object:
        record = getattr(self.call, "record", None)
        return None if record is None else (record.topic, record.partition, record.offset)

    @property
    def started(self) -> float:
        return getattr(self.call, "started", inf)


async def _make_with_origin(make: MakeAttempt, call: Call, series: Series | None) -> Failure | None:
    scope = _Scope(call)
    token = context_origin.set(Origin(scope))
    # A series ends if the context differs from `call.context`.
    previous, call.context = call.context, copy_context()
    try:
        return await make(call, series)
    finally:
        scope.call, call.context = None, previous
        with suppress(ValueError):  # the task is being garbage collected, in another context
            context_origin.reset(token)
