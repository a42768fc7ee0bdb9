"""An `EagerFuture` calls its listener once, synchronously, when it completes."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from flyq.net.eager_future import EagerFuture


async def test_the_listener_runs_at_once_and_callbacks_run_as_usual() -> None:
    received: list[str] = []
    for end in ("settle", "fail", "cancel"):
        prompt: EagerFuture[int] = EagerFuture()
        prompt.set_listener(lambda end=end: received.append(end))  # type: ignore[misc]
        prompt.add_done_callback(lambda _: received.append("later"))
        if end == "settle":
            prompt.settle(1)
            assert await prompt == 1
        elif end == "fail":
            prompt.fail(ValueError())
            with pytest.raises(ValueError):
                await prompt
        else:
            assert prompt.cancel() and not prompt.cancel()
        assert received[-1] == end
        await asyncio.sleep(0)
        assert received.pop() == "later"
    assert received == ["settle", "fail", "cancel"]


async def test_a_late_listener_runs_in_the_next_iteration() -> None:
    prompt: EagerFuture[int] = EagerFuture()
    prompt.settle(1)
    received: list[int] = []
    prompt.set_listener(lambda: received.append(prompt.result()))
    assert received == []
    await asyncio.sleep(0)
    assert received == [1]


async def test_a_failing_listener_does_not_affect_the_caller() -> None:
    met: list[dict[str, Any]] = []
    asyncio.get_running_loop().set_exception_handler(lambda loop, context: met.append(context))
    prompt: EagerFuture[int] = EagerFuture()
    prompt.set_listener(lambda: 1 / 0)
    prompt.settle(1)
    assert isinstance(met[0]["exception"], ZeroDivisionError) and prompt.result() == 1
    with pytest.raises(AssertionError):
        other: EagerFuture[int] = EagerFuture()
        other.set_listener(list)
        other.set_listener(list)
