"""How long writes have been executing (B6)."""

from __future__ import annotations

import asyncio
import threading

from flyq.model.ids import PartitionId
from flyq.replica.context import ReplicaContext
from flyq.replica.core.outputs import Roll, Sync
from flyq.replica.step_runner import StepRunner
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
