"""Calls that wait for a later slice."""

from __future__ import annotations

import asyncio

from flyq.host.concurrency.time_slices import SLICE_SECONDS, TimeSlices
from tests.support.clock import ManualClock


async def test_a_call_that_raises_does_not_block_later_ones():
    clock, seen, loop = ManualClock(), asyncio.Queue(), asyncio.get_running_loop()
    slices, handler = TimeSlices(clock.monotonic), loop.get_exception_handler()
    loop.set_exception_handler(lambda _, context: seen.put_nowait(type(context["exception"])))
    try:
        slices.run(clock.advance, 2 * SLICE_SECONDS)
        slices.run(int, "not a number")
        slices.run(seen.put_nowait, "waited")
        assert [await seen.get(), await seen.get()] == [ValueError, "waited"]
    finally:
        loop.set_exception_handler(handler)
    slices.run(seen.put_nowait, "at once")
    assert seen.get_nowait() == "at once"
