"""How far `flyq produce` reads ahead."""

from __future__ import annotations

import asyncio

import pytest

from flyq.cli.produce.backlog import Backlog
from flyq.model.limits import MIB


@pytest.mark.parametrize(("latencies", "is_full"), [([], True), ([0.08], False), ([0.08, 0.001, 0.08], True)])
def test_the_limit_grows_with_the_shortest_latency(latencies, is_full):
    backlog = Backlog(lambda: 16 * MIB)
    for latency in latencies:
        backlog.on_result(latency)
    assert backlog.is_full is is_full


async def test_the_result_that_makes_room_ends_the_wait():
    batches = [MIB] * 20
    backlog, loop = Backlog(lambda: sum(batches)), asyncio.get_running_loop()

    def acknowledge():
        batches.pop()
        backlog.on_result(0)
        if backlog.is_full:
            loop.call_soon(acknowledge)

    loop.call_soon(acknowledge)
    await asyncio.wait_for(backlog.wait_for_room(None), 60)
    assert len(batches) == 2


async def test_reading_continues_during_an_outage():
    backlog = Backlog(lambda: 16 * MIB)
    await asyncio.wait_for(backlog.wait_for_room(), 60)
    assert backlog.is_full
