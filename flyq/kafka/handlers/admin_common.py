"""Helpers for admin APIs that have one result per item."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable, Iterable, Sequence
from typing import Protocol, TypeVar

from flyq.kafka.errors import NO_OVERRIDES, Code, Overrides, kafka_code
from flyq.model import errors as e
from flyq.model.messages.core import Result, error_fields

T = TypeVar("T")
K = TypeVar("K", bound=Hashable)
R = TypeVar("R", bound=Result)

RETRY_ERRORS: Overrides = dict.fromkeys((e.BrokerShuttingDown, e.NotReady, e.NotLeader), Code.REQUEST_TIMED_OUT)
"""Error codes for requests that any broker can serve: a retriable timeout, because "not leader" would mislead."""
CLUSTER_ERRORS: Overrides = {**RETRY_ERRORS, e.NotAuthorized: Code.CLUSTER_AUTHORIZATION_FAILED}
_CHUNK = 100
"""Items per service request: within every service's limits, and few enough not to stall the event loop."""


class Outcome(Protocol):
    """The part of a Kafka response that reports the error of one item."""

    error_code: int
    error_message: str | None


def fail(outcome: Outcome, code: Code, message: str) -> None:
    outcome.error_code, outcome.error_message = code, message[:4000]


def report(outcome: Outcome, result: Result | e.FlyqError, overrides: Overrides = NO_OVERRIDES) -> None:
    """If a broker service's `result` is an error, store its Kafka error code and message in `outcome`."""
    if code := kafka_code(result.error if isinstance(result, Result) else result, overrides):
        fail(outcome, code, result.message)


def duplicates(keys: Iterable[K]) -> set[K]:
    return {key for key, count in Counter(keys).items() if count > 1}


async def in_chunks(
    items: Sequence[T], run: Callable[[list[T], int], Awaitable[Sequence[R]]], result: type[R], timeout_ms: int = 0
) -> AsyncIterator[tuple[T, R]]:
    """Yield each item with its result, calling `run(chunk, ms_left)`. If that raises, the chunk's items all fail."""
    now = asyncio.get_running_loop().time
    # A timeout of 0 is replaced with 30 s: clients send it to skip waiting, but still expect the change to be made.
    deadline = now() + (min(max(timeout_ms / 1000, 1), 300) if timeout_ms > 0 else 30)
    for index in range(0, len(items), _CHUNK):
        chunk = list(items[index : index + _CHUNK])
        try:
            if now() >= deadline:
                raise e.RequestTimedOut("the timeout expired before this item was processed")
            results = await run(chunk, max(1, int((deadline - now()) * 1000)))
        except e.FlyqError as error:
            results = [result(**error_fields(error))] * len(chunk)
        for pair in zip(chunk, results, strict=True):
            yield pair
        await asyncio.sleep(0)
