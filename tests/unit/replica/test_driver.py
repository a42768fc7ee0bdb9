"""The replication driver's background work: where it runs, and that its failures are never silent."""

from __future__ import annotations

import asyncio

import pytest
from msgspec.structs import replace

from flyq.model.errors import FlyqError, FrameTooLarge, LogClosed
from flyq.model.limits import MIB
from flyq.replica.core.messages import PeerFrame
from flyq.replica.driver import ReplicationDriver
from flyq.replica.manager import stop_driver
from flyq.storage.journal.router import FlushRouter
from flyq.storage.log.journal_copy import MAX_JOURNAL_ENTRY_BYTES
from tests.support.replica.partitions import Bench, HeldFlusher, outcome, produce
from tests.support.replica.replicas import Bench as Three
from tests.support.replica.state import replication_state


@pytest.mark.interpreted
@pytest.mark.parametrize("part", ["tick", "take", "step_done"])
async def test_a_defect_ends_the_broker_with_its_reason(
    bench: Bench, monkeypatch: pytest.MonkeyPatch, part: str
) -> None:
    """Half alive, without heartbeats or with steps that are never done, it would keep others from leading."""
    reason: asyncio.Future[FlyqError] = asyncio.get_running_loop().create_future()

    def broken(*_: object) -> None:
        raise KeyError("a defect")

    monkeypatch.setattr(bench.context, "on_fatal", lambda error: reason.done() or reason.set_result(error))
    monkeypatch.setattr(bench.driver.engine, part, broken)
    await bench.partition(flush_policy="os")  # is marked first
    async with asyncio.timeout(10):
        assert (await reason).message == "replication failed with KeyError: 'a defect'"


async def test_only_large_flushes_outside_the_isr_go_to_the_catch_up_flusher(bench: Bench) -> None:
    context, soon = bench.context, bench.context.call_soon
    context.flush_router = FlushRouter(bench.flusher, bench.logs.journal, MIB, bench.clock, soon, soon)
    catch_up = context.catch_up_flusher = HeldFlusher()
    partition, large, counts = await bench.partition(), bytes(MAX_JOURNAL_ENTRY_BYTES), []
    for isr, value in (((2,), large), ((2,), b"small"), ((2,), large), ((1, 2), large)):
        partition.replica.state = replace(partition.replica.state, isr=isr)  # the role keeps its own copy, and appends
        await outcome(produce(partition, [value]))
        counts.append((bench.flusher.submitted, catch_up.submitted))
    assert counts == [(0, 1), (1, 1), (1, 2), (2, 2)]


class Sender:
    """Takes no frame for broker 2."""

    def __init__(self) -> None:
        self.refused = 0
        self.sent = asyncio.Event()

    def send_frame(self, peer: int, frame: PeerFrame) -> bool:
        if peer == 2:
            self.refused += 1
            raise FrameTooLarge
        self.sent.set()
        return True


async def test_a_frame_that_cannot_be_sent_holds_up_no_other(bench: Bench) -> None:
    sender = Sender()
    shared = replication_state(1, Three(1).machine.image)
    driver = ReplicationDriver(bench.context, shared, sender, *[lambda *_: None] * 5)
    async with asyncio.timeout(10):
        await sender.sent.wait()
    await stop_driver(driver, LogClosed("the test is over"))
    assert sender.refused and bench.fatal == []
