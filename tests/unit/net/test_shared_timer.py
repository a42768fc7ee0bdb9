"""The timer that requests share."""

from __future__ import annotations

import asyncio
import gc
import weakref

import pytest

from flyq.net.shared_timer import SharedTimer


async def test_only_requests_that_still_wait_at_their_deadline_time_out() -> None:
    expired: asyncio.Queue[str] = asyncio.Queue()

    def time_out(request: str) -> None:
        expired.put_nowait(request)
        timer.deadlines.pop("completed by the first", None)

    timer = SharedTimer(asyncio.get_running_loop(), time_out)
    for request, seconds in {
        "long": 3600,
        "cancelled": 0,
        "first": 0,
        "completed by the first": 0,
        "last": 0.03,
    }.items():
        timer.add(request, seconds)
    del timer.deadlines["cancelled"]
    assert [await asyncio.wait_for(expired.get(), 30) for _ in range(2)] == ["first", "last"]
    assert list(timer.deadlines) == ["long"]


@pytest.mark.slow
async def test_the_loop_does_not_keep_the_timer_in_memory() -> None:
    timer, request = SharedTimer(asyncio.get_running_loop(), print), asyncio.Event()
    timer.add(request, 3600)
    reference = weakref.ref(request)
    del timer, request
    gc.collect()
    assert reference() is None
