"""The options of a run."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Executor
from datetime import timedelta
from math import inf
from typing import Any, NamedTuple

from flyq.client.arguments import to_ms
from flyq.client.handler_batches import Batching
from flyq.client.handlers.call import Caller
from flyq.client.handlers.failure import FailureLogger
from flyq.client.handlers.frameworks.contexts import ContextScope
from flyq.client.handlers.rate_limit import Rate
from flyq.client.producer.producer import Producer
from flyq.client.retry import Retry
from flyq.client.serialization import RecordDeserializer
from flyq.model.errors import UsageError


class Supervision(NamedTuple):
    """Given by `flyq worker`, which owns its process and has no caller that could handle an error.

    Attributes:
        on_call: Receives the topic, success and duration of each attempt, in any thread.
        children: Makes the calls in child processes, instead of the run's handler.
        on_dead_letter: Receives each job whose dead letter is stored, and its failure.
    """

    on_call: Callable[[str, bool, float], None] | None = None
    children: Caller | None = None
    on_dead_letter: FailureLogger | None = None


class TimeLimit(NamedTuple):
    seconds: float = inf
    setting: str = ""


class RunSettings(NamedTuple):
    """See `GroupConsumer.run`. A worker has no `ordering`, `exactly_once` or `batching`."""

    concurrency: int
    ordering: str
    retry: Retry
    dead_letter_topic: str | None
    shutdown_seconds: float
    handle_sigterm: bool
    executor: Executor | None = None
    producer: Any = None
    exactly_once: Producer[Any, Any] | None = None
    supervision: Supervision | None = None
    deserializer: RecordDeserializer | None = None
    time_limit: TimeLimit = TimeLimit()
    context_scope: ContextScope = "call"
    batching: Batching | None = None
    rate: Rate | None = None

    @classmethod
    def of(
        cls,
        *,
        retry: Retry | None,
        shutdown_timeout_ms: int | timedelta,
        ordering: str = "",
        batch_size: int | None = None,
        batch_wait_ms: int | timedelta = 0,
        rate_limit: str | None = None,
        **others: Any,
    ) -> RunSettings:
        """Convert the arguments of a public `run` method."""
        seconds = to_ms(shutdown_timeout_ms) / 1000
        others["batching"] = _batching(batch_size, to_ms(batch_wait_ms))
        others["rate"] = None if rate_limit is None else Rate.parse("rate_limit", rate_limit)
        return cls(ordering=ordering, retry=retry or Retry(), shutdown_seconds=seconds, **others)

    @property
    def has_blocking_producer(self) -> bool:
        return not isinstance(self.producer, Producer | None)

    @property
    def slots(self) -> int:
        """The number of handlers that run at once. In a smaller pool's queue, a record would use up its time limit."""
        return min(self.concurrency, getattr(self.executor, "_max_workers", None) or self.concurrency)


def _batching(size: int | None, wait_ms: float) -> Batching | None:
    if size is None:
        if wait_ms:
            raise UsageError("batch_wait_ms needs batch_size")
        return None
    if type(size) is not int or size < 1:
        raise UsageError(f"batch_size must be a positive integer, not {size!r}")
    if not (isinstance(wait_ms, int | float) and 0 <= wait_ms < inf):
        raise UsageError(f"batch_wait_ms must be at least 0 and finite, not {wait_ms!r}")
    return Batching(size, wait_ms / 1000)
