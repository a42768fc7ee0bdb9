"""The options of a run."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Executor
from datetime import timedelta
from math import inf
from typing import Any, Literal, NamedTuple, TypeAlias

from flyq.client.arguments import to_ms
from flyq.client.handlers.call import Caller
from flyq.client.handlers.contexts import ContextScope
from flyq.client.handlers.failure import FailureLogger
from flyq.client.producer.producer import Producer
from flyq.client.retry import Retry
from flyq.client.serialization import RecordDeserializer

Confirm: TypeAlias = Literal["attempt", "commit"]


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
    """See `GroupConsumer.run`. A worker has no `ordering`, `exactly_once` or `confirm`."""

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
    confirm: Confirm = "attempt"

    @classmethod
    def of(
        cls, *, retry: Retry | None, shutdown_timeout_ms: int | timedelta, ordering: str = "", **others: Any
    ) -> RunSettings:
        """Convert the arguments of a public `run` method."""
        seconds = to_ms(shutdown_timeout_ms) / 1000
        return cls(ordering=ordering, retry=retry or Retry(), shutdown_seconds=seconds, **others)

    @property
    def has_blocking_producer(self) -> bool:
        return not isinstance(self.producer, Producer | None)

    @property
    def slots(self) -> int:
        """The number of handlers that run at once. In a smaller pool's queue, a record would use up its time limit."""
        return min(self.concurrency, getattr(self.executor, "_max_workers", None) or self.concurrency)
