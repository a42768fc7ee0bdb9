"""Errors for mistakes in the use of transactions, and how they reach the `consumer.run` whose handler made them."""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar

from flyq.client.error_causes import with_causes
from flyq.client.serialization import MISUSED_CODEC
from flyq.model.errors import FencedProducer, FlyqError, UsageError

_DETAILS = {"api": "transactions"}

NO_TRANSACTION = (
    "a producer with a transactional_id sends only inside `with producer.transaction()` or from a handler of "
    "consumer.run(exactly_once=producer), in that handler's own thread"
)
NOT_AWAITED = "a send was not awaited, so its record is missing; add `await`, or use send_nowait()"
ALREADY_OPEN = "the producer already has an open transaction; transactions cannot be nested or concurrent"

stop_current_run: ContextVar[Callable[[FlyqError], None] | None] = ContextVar("flyq_stop_run", default=None)
"""In a handler, a thread-safe function that ends its run without committing the records in flight."""


def misuse(message: str) -> UsageError:
    """Return an error that every record would get, so that `consumer.run` writes no dead letter for it."""
    return UsageError(message, dict(_DETAILS))


def affects_every_record(error: BaseException) -> bool:
    """Whether a handler's error is, or was raised because of, a `misuse`, a misused codec or a fenced producer."""
    return any(
        isinstance(cause, FencedProducer)
        or (isinstance(cause, UsageError) and cause.details in (_DETAILS, MISUSED_CODEC))
        for cause in with_causes(error)
    )
