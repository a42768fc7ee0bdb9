"""Readers take turns once an event loop iteration has read its share of batches."""

from __future__ import annotations

import asyncio
from functools import partial

import pytest

from flyq.broker.services.reads.read_pacer import BATCHES_PER_ITERATION, ReadPacer


def exhausted_pacer() -> ReadPacer:
    pacer = ReadPacer()
    pacer.charge(BATCHES_PER_ITERATION - 1)
    assert not pacer.exhausted
    pacer.charge(1)
    assert pacer.exhausted
    return pacer


async def test_readers_are_served_in_order_and_light_ones_share_an_iteration() -> None:
    pacer, served = exhausted_pacer(), []

    def read(name: str, batches: int) -> None:
        served.append(name)
        pacer.charge(batches)
        if name == "a":
            pacer.defer(partial(read, "again", 1))

    for name, batches in (("a", BATCHES_PER_ITERATION), ("b", 1), ("c", BATCHES_PER_ITERATION), ("d", 1)):
        pacer.defer(partial(read, name, batches))
    for expected in (["a"], ["b", "c"], ["d", "again"]):
        assert pacer.exhausted
        await asyncio.sleep(0)
        assert served == expected
        served.clear()
    assert not pacer.exhausted


async def test_cancelled_and_failing_work_does_not_hold_up_other_readers() -> None:
    pacer, served = exhausted_pacer(), []
    for _ in range(3):
        pacer.defer(partial(pacer.charge, BATCHES_PER_ITERATION))
    works = partial(served.append, "cancelled"), partial(int, "no number"), partial(served.append, "last")
    cancelled, failing, last = (asyncio.create_task(pacer.run(work)) for work in works)
    await asyncio.sleep(0)
    cancelled.cancel()
    with pytest.raises(ValueError, match="no number"):
        await failing
    await last
    assert served == ["last"]


async def test_a_callback_that_raises_does_not_strand_the_queue() -> None:
    loop, pacer, errors = asyncio.get_running_loop(), exhausted_pacer(), []
    handler = loop.get_exception_handler()
    loop.set_exception_handler(lambda _, context: errors.append(type(context["exception"])))
    pacer.defer(partial(int, "no number"))  # type: ignore[arg-type]
    assert await pacer.run(lambda: "served") == "served"
    loop.set_exception_handler(handler)
    assert errors == [ValueError]
