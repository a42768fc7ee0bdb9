"""The replication driver's background work: where it runs, and that its failures are never silent."""

from __future__ import annotations

import asyncio
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from flyq.model.errors import FlyqError, FrameTooLarge, LogClosed
from flyq.model.limits import MIB
from flyq.replica.core.append_rounds import MAX_ROUND_SECONDS
from flyq.replica.core.messages import PeerFrame
from flyq.replica.core.state import Limits
from flyq.replica.driver import ReplicationDriver
from flyq.replica.manager import stop_driver
from flyq.storage.journal.router import FlushRouter
from flyq.storage.log.journal_copy import MAX_JOURNAL_ENTRY_BYTES
from tests.support.replica.partitions import Bench, HeldFlusher, outcome, produce
from tests.support.replica.replicas import Bench as Three
from tests.support.replica.state import replication_state
from tests.support.waiting import until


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


async def open_round(bench: Bench):
    """Return a partition whose flush is held, and the write that waits for that round."""
    partition = await bench.partition()
    await outcome(produce(partition, [b"prepares the log"]))
    bench.driver._timer.cancel()  # rounds must not depend on ticks
    bench.flusher.holding = True
    for _ in range(Limits().busy_partition_requests):
        produce(partition, [b"first"])
    await asyncio.sleep(0)
    end, waiting = partition.replica.store.log.log_end_offset, produce(partition, [b"waits"])
    assert partition.replica.store.log.log_end_offset == end
    return partition, waiting


async def test_a_broker_without_followers_begins_the_next_flush_while_the_clock_stands_still(bench: Bench) -> None:
    _, waiting = await open_round(bench)
    router = bench.context.flush_router = Mock(submit=lambda log, done, _: bench.context.call_soon(done, log.sync()))
    router.stop_collecting.return_value = None
    bench.flusher.release()
    async with asyncio.timeout(10):
        await waiting
    router.stop_collecting.assert_called_once_with()


async def test_a_timer_ends_a_round_that_does_not_commit(bench: Bench) -> None:
    partition, _ = await open_round(bench)
    bench.clock.advance(MAX_ROUND_SECONDS)
    await until(lambda: not partition.replica.leader.produce_queue.is_delaying)


async def test_a_stopping_broker_does_not_append_the_requests_that_wait(bench: Bench) -> None:
    partition, waiting = await open_round(bench)
    end = partition.replica.store.log.log_end_offset
    bench.clock.advance(MAX_ROUND_SECONDS)
    bench.driver.stop_inputs()
    bench.driver._flush_outputs()  # it may have been scheduled before
    await stop_driver(bench.driver, LogClosed("the test is over"))
    assert isinstance(waiting.exception(), LogClosed) and partition.replica.store.log.log_end_offset == end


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
