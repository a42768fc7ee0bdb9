"""The threads on which steps run, and how long writes have been waiting (B6)."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import Future
from types import SimpleNamespace

import pytest

from flyq.host.bulk_writes import SliceSize
from flyq.host.concurrency.time_slices import SLICE_SECONDS
from flyq.host.os_filesystem import OsFileSystem
from flyq.model.ids import PartitionId
from flyq.replica.context import ReplicaContext
from flyq.replica.core.steps import ReadAhead, ReleaseReserve, Roll, Sync
from flyq.replica.step_runner import StepRunner
from flyq.storage.datadir.disk_reserve import RESERVE_FILE, DiskReserve
from flyq.storage.flusher import Flusher
from tests.support.clock import ManualClock


class HeldLog:
    """Each write blocks until it is released."""

    def __init__(self):
        self.entered, self.released = threading.Event(), threading.Event()

    def sync(self):
        self.entered.set()
        assert self.released.wait(30)
        return 0

    roll = sync
    log_end_offset = 1

    def read(self, *args):
        self.sync()

    def deletable_segments(self):
        return 0

    def delete_segments(self, count):
        return type("Deleted", (), {"count": 0})


async def test_the_age_of_a_write_excludes_its_time_in_a_queue():
    for step in (Roll(), Sync(0)):
        clock, logs, done = ManualClock(), [HeldLog(), HeldLog()], asyncio.Queue()
        flusher = Flusher(None, "/d", 1, print, clock=clock)
        context = ReplicaContext(None, flusher, clock, print, workers=1, disk_reserve=None, remote=None)
        runner = StepRunner(context, lambda p, logs=logs: logs[p.partition], lambda *a, done=done: done.put_nowait(a))
        for number in (0, 1):
            runner.start(PartitionId(1, number), step)
        for log in logs:
            assert await asyncio.to_thread(log.entered.wait, 30)
            clock.advance(4)
            assert runner.oldest_write_age() == 4
            assert runner.write_queue_age() == (4 if log is logs[0] else 0)
            log.released.set()
            await done.get()
        flusher.close()
        context.close()
        assert runner.oldest_write_age() == 0


async def test_the_age_of_a_paced_write_is_that_of_its_slice():
    clock, log, done = ManualClock(), HeldLog(), asyncio.Queue()

    def write_slices():
        for _ in range(10):
            SliceSize().flush(SimpleNamespace(sync=lambda: clock.advance(1)))
        log.sync()

    log.roll = write_slices
    context = ReplicaContext(
        None, Flusher(None, "/d", 1, print), clock, print, workers=1, disk_reserve=None, remote=None
    )
    runner = StepRunner(context, lambda _: log, lambda *result: done.put_nowait(result))
    runner.start(PartitionId(1, 0), Roll())
    assert await asyncio.to_thread(log.entered.wait, 30)
    clock.advance(2)
    age = runner.oldest_write_age()
    log.released.set()
    await done.get()
    context.flusher.close()
    context.close()
    assert age == 2


async def test_a_marker_that_found_the_disk_full_releases_the_reserve(tmp_path):
    reserve, done = DiskReserve(OsFileSystem(), str(tmp_path), 4096), asyncio.Queue()
    reserve.refresh()
    assert (tmp_path / RESERVE_FILE).exists()
    context = ReplicaContext(None, None, ManualClock(), print, disk_reserve=reserve, workers=1, remote=None)
    runner = StepRunner(context, lambda _: HeldLog(), lambda *result: done.put_nowait(result))
    runner.start(PartitionId(1, 0), ReleaseReserve())
    await done.get()
    context.close()
    assert reserve.full and not (tmp_path / RESERVE_FILE).exists()


async def test_a_roll_does_not_wait_for_the_reads_of_other_partitions():
    logs, done = {number: HeldLog() for number in range(10)}, asyncio.Queue()
    context = ReplicaContext(None, None, ManualClock(), print, disk_reserve=None, remote=None)
    runner = StepRunner(context, lambda p: logs.get(p.partition), lambda p, step, _: done.put_nowait((p, step)))
    removed = range(100, 2000)
    for number in (*range(9), *removed, 9):
        runner.start(PartitionId(1, number), ReadAhead(2, 0, 0, 100))
    logs[9].released.set()
    runner.start(PartitionId(1, 9), Roll())
    async with asyncio.timeout(20):
        assert await done.get() == (PartitionId(1, 9), Roll())
        for log in logs.values():
            log.released.set()
        assert {(await done.get())[0].partition for _ in logs} == set(logs)
    await runner.stop()
    context.close()


@pytest.mark.parametrize("step", [Roll(), Sync(0)], ids=["step", "flush"])
async def test_an_in_sync_replica_does_not_wait_for_those_that_are_catching_up(step, monkeypatch):
    monkeypatch.setattr("flyq.replica.step_runner.MAX_UNFINISHED_WRITES", 2)
    clock, logs, done = ManualClock(), [HeldLog() for _ in range(5)], asyncio.Queue()
    flusher, catch_up = (Flusher(None, "/d", 1, print, clock=clock) for _ in range(2))
    context = ReplicaContext(
        None, flusher, clock, print, workers=1, catch_up_flusher=catch_up, disk_reserve=None, remote=None
    )
    runner = StepRunner(
        context, lambda p: logs[p.partition], lambda p, *_: done.put_nowait(p.partition), lambda p: p.partition < 4
    )
    logs[4].released.set()
    for number in range(5):
        runner.start(PartitionId(1, number), step)
    try:
        assert await asyncio.wait_for(done.get(), 10) == 4
        assert await asyncio.to_thread(logs[0].entered.wait, 30)
        clock.advance(3)
        assert runner.oldest_write_age() == runner.write_queue_age() == 3
    finally:
        for log in logs:
            log.released.set()
    assert [await done.get() for _ in range(4)] == [0, 1, 2, 3]
    for each in context.flushers:
        each.close()
    context.close()


async def test_the_hung_reads_of_one_partition_take_one_thread():
    logs, done = [HeldLog(), HeldLog()], asyncio.Queue()
    context = ReplicaContext(None, None, ManualClock(), print, disk_reserve=None, remote=None)
    runner = StepRunner(context, lambda p: logs[p.partition], lambda p, step, _: done.put_nowait(step))
    hung = [ReadAhead(peer, round_, 0, 100) for round_ in range(3) for peer in (2, 3)]
    for step in hung:
        runner.start(PartitionId(1, 0), step)
    logs[1].released.set()
    runner.start(PartitionId(1, 1), other := ReadAhead(2, 0, 0, 1))
    async with asyncio.timeout(20):
        assert await done.get() == other
        logs[0].released.set()
        assert [await done.get() for _ in hung] == hung
    await runner.stop()
    context.close()


def run_at_once(function, *args):
    future = Future()
    future.set_result(function(*args))
    return future


async def test_workers_stay_close_to_the_event_loop(monkeypatch):
    """Otherwise, opening more files than the cache holds closes each one before its append."""
    monkeypatch.setattr("flyq.replica.step_runner.MAX_UNFINISHED_WRITES", 2)
    clock, performed, handled, ahead = ManualClock(), [], [], []
    monkeypatch.setattr("flyq.replica.step_runner.perform", lambda log, *_: performed.append(log))
    logs = {number: number for number in (0, 1, 2, 3, 1999)}  # the others were removed

    def done(partition, *_):
        ahead.append((len(performed) - len(handled), runner.write_queue_age()))
        handled.append(partition.partition)

    context = ReplicaContext(None, SimpleNamespace(queued_since=list), clock, print, disk_reserve=None, remote=None)
    context.step_threads.submit = run_at_once
    runner = StepRunner(context, lambda p: logs.get(p.partition), done)
    for number in (0, *range(2000)):
        runner.start(PartitionId(1, number), Roll())
    clock.advance(3)
    await runner.idle(PartitionId(1, 0))
    await runner.stop()
    context.close()
    assert max(ahead) == (2, 3) and runner.write_queue_age() == 0
    assert performed == handled == [0, 1, 2, 3, 1999, 0]


@pytest.mark.parametrize("step", [ReleaseReserve(), Sync(0)], ids=["step", "flush"])
async def test_results_that_arrive_together_are_handled_in_slices(step):
    clock, seen, loop = ManualClock(), asyncio.Queue(), asyncio.get_running_loop()

    def done(partition, *_):
        clock.advance(0.6 * SLICE_SECONDS)
        seen.put_nowait(partition.partition)
        loop.call_soon(seen.put_nowait, "later")

    context = ReplicaContext(
        None, SimpleNamespace(submit=lambda log, flushed: flushed(0)), clock, print, disk_reserve=None, remote=None
    )
    context.step_threads.submit = run_at_once
    runner = StepRunner(context, lambda _: HeldLog(), done)
    for number in range(5):
        runner.start(PartitionId(1, number), step)
    assert [await seen.get() for _ in range(9)] == [0, 1, "later", "later", 2, 3, "later", "later", 4]
    await runner.stop()
    context.close()


async def test_stopping_finishes_the_steps_beyond_the_limit(monkeypatch):
    monkeypatch.setattr("flyq.replica.step_runner.MAX_UNFINISHED_WRITES", 1)
    clock, handled = ManualClock(), []

    def done(partition, *_):
        clock.advance(2 * SLICE_SECONDS)  # defers the next result
        handled.append(partition.partition)

    context = ReplicaContext(None, SimpleNamespace(queued_since=list), clock, print, disk_reserve=None, remote=None)
    context.step_threads.submit = run_at_once
    runner = StepRunner(context, lambda _: HeldLog(), done)
    for number in (0, 1, 2) * 2:
        runner.start(PartitionId(1, number), ReleaseReserve())
    await runner.stop()
    context.close()
    assert handled == [0, 1, 2] and runner.write_queue_age() == 0
