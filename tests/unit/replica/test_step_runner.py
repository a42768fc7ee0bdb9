"""How long writes have been executing (B6)."""

from __future__ import annotations

import asyncio
import threading

from flyq.host.os_filesystem import OsFileSystem
from flyq.model.ids import PartitionId
from flyq.replica.context import ReplicaContext
from flyq.replica.core.outputs import ReleaseReserve, Roll, Sync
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

    def deletable_segments(self):
        return 0

    def delete_segments(self, count):
        return type("Deleted", (), {"count": 0})


async def test_the_age_of_a_write_excludes_its_time_in_a_queue():
    for step in (Roll(), Sync(0)):
        clock, logs, done = ManualClock(), [HeldLog(), HeldLog()], asyncio.Queue()
        flusher = Flusher(None, "/d", 1, print, clock=clock)
        context = ReplicaContext(None, flusher, clock, print, workers=1)
        runner = StepRunner(context, lambda p, logs=logs: logs[p.partition], lambda *a, done=done: done.put_nowait(a))
        for number in (0, 1):
            runner.start(PartitionId(1, number), step)
        for log in logs:
            assert await asyncio.to_thread(log.entered.wait, 30)
            clock.advance(4)
            assert runner.oldest_write_age() == 4
            log.released.set()
            await done.get()
        flusher.close()
        context.close()
        assert runner.oldest_write_age() == 0


async def test_a_marker_that_found_the_disk_full_releases_the_reserve(tmp_path):
    reserve, done = DiskReserve(OsFileSystem(), str(tmp_path), 4096), asyncio.Queue()
    reserve.refresh()
    assert (tmp_path / RESERVE_FILE).exists()
    context = ReplicaContext(None, None, ManualClock(), print, disk_reserve=reserve, workers=1)
    runner = StepRunner(context, lambda _: HeldLog(), lambda *result: done.put_nowait(result))
    runner.start(PartitionId(1, 0), ReleaseReserve())
    await done.get()
    context.close()
    assert reserve.full and not (tmp_path / RESERVE_FILE).exists()
