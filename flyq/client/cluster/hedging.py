"""Several ways to get one answer: the next is begun when one fails or keeps silent, the first that succeeds counts."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import TypeVar

from flyq.model.errors import AuthenticationFailed, FlyqError

T = TypeVar("T")


class AllFailed(Exception):
    """`errors` in the order in which the ways failed."""

    def __init__(self, errors: list[FlyqError]) -> None:
        super().__init__("; ".join(error.message for error in errors))
        self.errors = errors


class Answered(FlyqError):
    """The way was open, and `error` came of the question."""

    def __init__(self, error: FlyqError) -> None:
        super().__init__(error.message, error.details)
        self.error = error


def answers_of(errors: Sequence[FlyqError]) -> list[FlyqError]:
    """What the cluster itself has said, to the question or to who asks."""
    answers = [error.error for error in errors if isinstance(error, Answered)]
    return answers or [error for error in errors if isinstance(error, AuthenticationFailed)]


async def first_of(ways: Iterable[Callable[[], Awaitable[T]]], patience: float) -> T:
    """A way that has not answered after `patience` seconds is not given up: it runs on beside the next one. Raises
    `AllFailed`; anything but a `FlyqError` of a way is raised at once. Whatever still runs in the end is cancelled."""
    left = list(reversed(list(ways)))
    running: set[asyncio.Future[T]] = set()
    errors: list[FlyqError] = []
    try:
        while left or running:
            if left:
                running.add(asyncio.ensure_future(left.pop()()))
            timeout = patience if left else None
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
