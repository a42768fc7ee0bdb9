"""Hedged requests: the next attempt starts when one fails or is slow, and the first success wins."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from flyq.client.cluster.hedging import AllFailed, RequestFailed, hedge
from flyq.model.errors import AuthenticationFailed, BrokerUnreachable, FlyqError, NotReady


class Attempts:
    """Numbered; a letter selects the behaviour of each: ok, fails, silent, a bug."""

    def __init__(self, kinds: str) -> None:
        self.begun: list[int] = []
        self.all_begun = asyncio.Event()
        self.cancelled: list[int] = []
        self.all: list[Callable[[], Awaitable[int]]] = [self.make(n, kind) for n, kind in enumerate(kinds)]

    def make(self, number: int, kind: str) -> Callable[[], Awaitable[int]]:
        async def attempt() -> int:
            self.begun.append(number)
            if len(self.begun) == len(self.all):
                self.all_begun.set()
            try:
                if kind == "s":
                    await asyncio.get_running_loop().create_future()
            except asyncio.CancelledError:
                self.cancelled.append(number)
                raise
            if kind == "f":
                raise BrokerUnreachable(f"way {number}")
            if kind == "b":
                raise ZeroDivisionError
            return number

        return attempt


@pytest.mark.parametrize(
    ("kinds", "found", "begun", "cancelled"),
    [("ok", 0, [0], []), ("fok", 1, [0, 1], []), ("sok", 1, [0, 1], [0]), ("sffo", 3, [0, 1, 2, 3], [0])],
)
async def test_the_first_that_succeeds_counts(kinds: str, found: int, begun: list[int], cancelled: list[int]) -> None:
    attempts = Attempts(kinds.replace("k", ""))
    assert await hedge(attempts.all, 0.01) == found
    assert (attempts.begun, attempts.cancelled) == (begun, cancelled)


async def test_a_slow_attempt_may_still_win() -> None:
    attempts = Attempts("fs")

    async def slow() -> int:
        await attempts.all_begun.wait()
        return 9

    assert await hedge([slow, *attempts.all], 0.01) == 9
    assert attempts.begun[:2] == [0, 1] and attempts.cancelled == [1]


@pytest.mark.parametrize("error", [BrokerUnreachable(), RequestFailed(NotReady())])
async def test_only_temporary_failures_are_retried_while_an_attempt_hangs(error: FlyqError) -> None:
    silent, calls = Attempts("s"), []

    async def wrong_password() -> int:
        calls.append("login")
        raise AuthenticationFailed

    async def lagging() -> int:
        calls.append("request")
        if calls.count("request") < 3:
            raise error
        return 9

    assert await asyncio.wait_for(hedge([wrong_password, lagging, *silent.all], 0.01), 5) == 9
    assert calls == ["login", *["request"] * 3] and silent.begun == silent.cancelled == [0]


async def test_a_retry_does_not_delay_the_failure() -> None:
    retry, first = Attempts("s"), Attempts("f")

    async def fails_late() -> int:
        await retry.all_begun.wait()
        raise BrokerUnreachable("late")

    with pytest.raises(AllFailed, match="way 0; late"):
        await asyncio.wait_for(hedge([lambda: (retry if first.begun else first).all[0](), fails_late], 0.01), 5)
    assert retry.cancelled == [0]


async def test_a_refusal_waits_for_the_outcome_of_a_retry() -> None:
    first, retried, refused = Attempts("f"), asyncio.Event(), asyncio.Event()

    async def refuses() -> int:
        await retried.wait()
        refused.set()
        raise AuthenticationFailed

    async def succeeds_later() -> int:
        retried.set()
        await refused.wait()
        for _ in range(10):
            await asyncio.sleep(0)
        return 9

    assert await hedge([lambda: succeeds_later() if first.begun else first.all[0](), refuses], 0.01) == 9


async def test_total_failure_names_each_attempt() -> None:
    with pytest.raises(AllFailed) as caught:
        await hedge(Attempts("ff").all, 1)
    assert [error.message for error in caught.value.errors] == ["way 0", "way 1"]
    with pytest.raises(AllFailed):
        await hedge([], 1)


async def test_a_bug_is_not_a_failed_attempt() -> None:
    attempts = Attempts("sb")
    with pytest.raises(ZeroDivisionError):
        await hedge(attempts.all, 0.01)
    assert attempts.cancelled == [0]


async def test_cancellation_leaves_nothing_running() -> None:
    attempts = Attempts("ss")
    task = asyncio.create_task(hedge(attempts.all, 0.01))
    async with asyncio.timeout(5):
        await attempts.all_begun.wait()
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert sorted(attempts.cancelled) == [0, 1]
