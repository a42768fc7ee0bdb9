"""Hedged requests: start the next attempt when one fails or is slow, and use the first success."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import TypeVar

from flyq.model.errors import AuthenticationFailed, FlyqError

T = TypeVar("T")


class AllFailed(Exception):
    """Every attempt failed. `errors` is in order of failure."""

    def __init__(self, errors: list[FlyqError]) -> None:
        super().__init__("; ".join(error.message for error in errors))
        self.errors = errors


class RequestFailed(FlyqError):
    """The broker was reached, but the request failed with `error`."""

    def __init__(self, error: FlyqError) -> None:
        super().__init__(error.message, error.details)
        self.error = error


def broker_errors(errors: Sequence[FlyqError]) -> list[FlyqError]:
    """Return the errors from brokers that were reached: request errors, or else authentication failures."""
    request_errors = [error.error for error in errors if isinstance(error, RequestFailed)]
    return request_errors or [error for error in errors if isinstance(error, AuthenticationFailed)]


async def hedge(attempts: Iterable[Callable[[], Awaitable[T]]], hedge_delay: float) -> T:
    """Return the first successful result and cancel the other attempts.

    An attempt still pending after `hedge_delay` seconds continues concurrently with the next. Raises `AllFailed` if all
    raise a `FlyqError`; any other exception propagates immediately.
    """
    remaining = list(reversed(list(attempts)))
    running: set[asyncio.Future[T]] = set()
    errors: list[FlyqError] = []
    try:
        while remaining or running:
            if remaining:
                running.add(asyncio.ensure_future(remaining.pop()()))
            timeout = hedge_delay if remaining else None
            done, _ = await asyncio.wait(running, timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                running.discard(task)
                error = task.exception()
                if error is None:
                    return task.result()
                if not isinstance(error, FlyqError):
                    raise error
                errors.append(error)
        raise AllFailed(errors)
    finally:
        for task in running:
            task.cancel()
        if running:
            await asyncio.wait(running)
