"""Measuring how long partitions were unavailable after a broker was killed."""

from __future__ import annotations

import asyncio

from flyq.cli.demo.outage import Outage
from tests.support.clock import ManualClock


def outage(*partitions: int) -> tuple[Outage, ManualClock]:
    clock = ManualClock()
    made = Outage(clock)
    made.record_response(partitions[0])  # before the kill nothing counts
    clock.advance(50)
    made.record_kill(partitions)
    return made, clock


def test_the_longest_pause_counts() -> None:
    made, clock = outage(1, 2)
    for pause, partition in ((0.1, 1), (1.5, 1), (0.25, 2), (0.2, 1)):
        clock.advance(pause)
        made.record_response(partition)
    assert (made.partition, round(made.seconds, 6)) == (2, 1.85)


def test_other_partitions_do_not_count() -> None:
    made, clock = outage(1)
    clock.advance(3)
    made.record_response(0)
    assert (made.partition, made.seconds) == (-1, 0.0)
    clock.advance(1)
    made.record_response(1)
    assert (made.partition, round(made.seconds, 6)) == (1, 4.0)


async def test_the_outage_ends_when_every_partition_has_served_a_new_request() -> None:
    made, clock = outage(1, 2)
    made.record_response(1)  # was in flight
    waiting = asyncio.ensure_future(made.wait_recovered())
    await asyncio.sleep(0)
    made.record_response(2)
    made.record_response(2)
    await asyncio.sleep(0)
    assert not waiting.done()
    clock.advance(1)
    made.record_response(1)
    await waiting
    assert (made.partition, round(made.seconds, 6)) == (1, 1.0)
