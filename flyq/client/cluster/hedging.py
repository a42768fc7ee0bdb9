"""Hedged requests: start the next attempt when one fails or is slow, and use the first success."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import TypeVar

from flyq.model.errors import AuthenticationFailed, FlyqError, UnsupportedVersion

T = TypeVar("T")


class AllFailed(Exception):
    """Every attempt failed. `errors` has the latest error of each, in order of failure."""

    def __init__(self, errors: list[FlyqError]) -> None:
        super().__init__("; ".join(error.message for error in errors))
        self.errors = errors


class RequestFailed(FlyqError):
    """The broker was reached, but the request failed with `error`."""

    def __init__(self, error: FlyqError) -> None:
        super().__init__(error.message, error.details)
        self.error = error


def broker_errors(errors: Sequence[FlyqError]) -> list[FlyqError]:
    """Return the errors from brokers that were reached: request errors, or else refused logins and versions."""
    request_errors = [error.error for error in errors if isinstance(error, RequestFailed)]
    return request_errors or [error for error in errors if isinstance(error, AuthenticationFailed | UnsupportedVersion)]


def _is_retriable(error: FlyqError) -> bool:
    return (error.error if isinstance(error, RequestFailed) else error).retriable


async def hedge(attempts: Iterable[Callable[[], Awaitable[T]]], hedge_delay: float) -> T:
    """Return the first successful result and cancel the other attempts.

    An attempt still pending after `hedge_delay` seconds continues concurrently with the next. Once all have started,
    those that failed with a retriable error are repeated at that interval, because the pending ones may hang.

    Raises `AllFailed` once each has raised a `FlyqError`; any other exception propagates immediately.
    """
    calls = list(attempts)
    unstarted = deque(range(len(calls)))
    retriable: deque[int] = deque()
    running: dict[asyncio.Future[T], int] = {}
    done: set[asyncio.Future[T]] = set()
    errors: dict[int, FlyqError] = {}
    try:
        # A definite refusal must not be reported while a repeated write may still be applied.
        while len(errors) < len(calls) or (running and not all(map(_is_retriable, errors.values()))):
            if unstarted or (retriable and not done and len(errors) < len(calls)):
                number = (unstarted or retriable).popleft()
                running[asyncio.ensure_future(calls[number]())] = number
            timeout = hedge_delay if unstarted or retriable else None
            done, _ = await asyncio.wait(running, timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
            outcomes = [(running.pop(task), task, task.exception()) for task in done]
            for number, task, error in outcomes:
                if error is None:
                    return task.result()
                if not isinstance(error, FlyqError):
                    raise error
                errors.pop(number, None)
                errors[number] = error
                if _is_retriable(error):
                    retriable.append(number)
        raise AllFailed(list(errors.values()))
    finally:
        for task in running:
            task.cancel()
        if running:
            await asyncio.wait(running)
