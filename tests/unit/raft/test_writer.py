"""A cluster node's writer thread: order, group commit, hints, full disks and failures (RF1, RF1b, RF2)."""

from __future__ import annotations

import asyncio
import errno
import threading
from collections.abc import AsyncIterator

import pytest

from flyq.host.clock import SystemClock
from flyq.model.errors import FlyqError, StorageFailed, StorageFull
from flyq.raft import writer
from flyq.raft.journal_format import KIND_COMMAND, Entry
from flyq.raft.machine_types import (
    AppendGroup,
    NoteCommit,
    SaveSnapshot,
    SnapshotData,
    Step,
    StepDone,
    StoreTerm,
    Truncate,
)
from flyq.raft.writer import ClusterWriter

TIMEOUT = 10


class Disk:
    """Executes steps; can be paused, and made to fail."""

    def __init__(self) -> None:
        self.steps: list[Step] = []
        self.gate = threading.Event()
        self.gate.set()
        self.reached = threading.Event()
        self.errors: list[BaseException] = []
        self.tries = 0

    def execute(self, step: Step) -> None:
        self.reached.set()
        assert self.gate.wait(TIMEOUT)
        self.tries += 1
        if self.errors:
            raise self.errors.pop(0)
        self.steps.append(step)


class Bench:
    def __init__(self) -> None:
        self.disk = Disk()
        self.done: list[StepDone] = []
        self.hints = 0
        self.full_after: list[int] = []
        self.full = asyncio.Event()
        self.failures: list[FlyqError] = []
        self.notified = asyncio.Event()
        self.writer = ClusterWriter(self.disk.execute, self._done, self._failed, self._full, SystemClock())

    def _done(self, done: StepDone, seconds: float | None) -> None:
        self.hints += seconds is None
        self.done.append(done)
        self.notified.set()

    def _failed(self, error: FlyqError) -> None:
        self.failures.append(error)
        self.notified.set()

    def _full(self) -> None:
        self.full_after.append(len(self.done))
        self.full.set()

    async def hold(self) -> None:
        """Let the thread stand in the middle of a step."""
        self.disk.gate.clear()
        self.writer.put([StoreTerm(0, 0, 1, None)])
        await asyncio.to_thread(self.disk.reached.wait, TIMEOUT)

    async def drain(self) -> None:
        self.disk.gate.set()
        await self.writer.call(lambda: None)


@pytest.fixture
async def bench() -> AsyncIterator[Bench]:
    bench = Bench()
    yield bench
    bench.disk.gate.set()
    await asyncio.wait_for(bench.writer.close(), TIMEOUT)


def append(seq: int, *indexes: int, generation: int = 0) -> AppendGroup:
    return AppendGroup(seq, generation, tuple(Entry(index, 1, KIND_COMMAND, b"x" * 10) for index in indexes))


def indexes(step: Step) -> list[int]:
    assert isinstance(step, AppendGroup)
    return [entry.index for entry in step.entries]


async def test_steps_run_in_order_and_each_completion_is_reported(bench: Bench) -> None:
    steps: list[Step] = [StoreTerm(1, 0, 1, 0), Truncate(2, 1, 5), StoreTerm(3, 1, 2, None)]
    bench.writer.put(steps)
    await bench.drain()
    assert bench.disk.steps == steps
    assert bench.done == [StepDone(1, 0), StepDone(2, 1), StepDone(3, 1)]


async def test_appends_that_wait_become_one_group_with_the_newest_hint(bench: Bench) -> None:
    await bench.hold()
    bench.writer.put([append(1, 1, 2), NoteCommit(2, 0, 1), append(3, 3), NoteCommit(4, 0, 2), append(5, 4)])
    await bench.drain()
    assert indexes(bench.disk.steps[1]) == [1, 2, 3, 4]
    assert bench.disk.steps[2] == NoteCommit(4, 0, 2)
    assert len(bench.disk.steps) == 3
    assert bench.done[1:] == [StepDone(5, 0)]


async def test_an_overtaken_hint_does_not_hide_the_append_before_it(bench: Bench) -> None:
    await bench.hold()
    bench.writer.put([append(3, 1), NoteCommit(2, 0, 1)])
    await bench.drain()
    assert bench.done[1:] == [StepDone(3, 0)]


async def test_a_lone_hint_is_reported_as_a_hint(bench: Bench) -> None:
    bench.writer.put([append(1, 1)])
    await bench.drain()
    bench.writer.put([NoteCommit(2, 0, 1)])
    await bench.drain()
    assert (bench.done, bench.hints) == ([StepDone(1, 0), StepDone(2, 0)], 1)


async def test_nothing_is_merged_across_a_truncation_or_a_generation(bench: Bench) -> None:
    await bench.hold()
    bench.writer.put([append(1, 1), Truncate(2, 1, 1), append(3, 1, generation=1), append(4, 2, generation=2)])
    await bench.drain()
    assert [type(step) for step in bench.disk.steps[1:]] == [AppendGroup, Truncate, AppendGroup, AppendGroup]
    assert bench.done[1:] == [StepDone(1, 0), StepDone(2, 1), StepDone(3, 1), StepDone(4, 2)]


async def test_a_group_is_bounded(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(writer, "MAX_JOURNAL_GROUP_BYTES", 25)
    await bench.hold()
    bench.writer.put([append(seq, seq) for seq in range(1, 8)])
    await bench.drain()
    assert [indexes(step) for step in bench.disk.steps[1:]] == [[1, 2, 3], [4, 5, 6], [7]]


@pytest.mark.parametrize("error", [OSError(errno.EIO, "no"), StorageFailed("bad"), ValueError("defect")])
async def test_after_a_failure_nothing_is_written_and_it_is_reported_once(bench: Bench, error: Exception) -> None:
    await bench.hold()
    bench.disk.errors = [error]
    bench.writer.put([append(1, 1), StoreTerm(2, 0, 2, None), append(3, 2)])
    await bench.drain()
    assert bench.disk.tries == 1
    assert bench.disk.steps == []
    assert bench.done == []
    assert len(bench.failures) == 1
    assert str(error) in bench.failures[0].message


async def test_a_full_disk_is_waited_for(
    bench: Bench, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(writer, "DISK_FULL_RETRY_SECONDS", 0.01)
    bench.disk.errors = [StorageFull("full")] * 3
    bench.writer.put([append(1, 1)])
    await asyncio.wait_for(bench.notified.wait(), TIMEOUT)
    assert bench.disk.tries == 4
    assert bench.full_after == [0]  # once, before the end of what waited
    assert bench.done == [StepDone(1, 0)]
    assert bench.failures == []
    assert len([r for r in caplog.records if "disk space" in r.getMessage()]) == 1


async def test_a_snapshot_does_not_wait_for_disk_space(bench: Bench) -> None:
    bench.disk.errors = [StorageFull("full")]
    bench.writer.put([SaveSnapshot(1, 0, SnapshotData(1, 1, b"")), append(2, 1)])
    await bench.drain()
    assert bench.done == [StepDone(1, 0, snapshot_skipped=True), StepDone(2, 0)]
    assert bench.disk.tries == 2
    assert bench.failures == []
    assert bench.full_after == []


async def test_a_call_behind_a_blocked_step_runs_once_it_is_abandoned(bench: Bench) -> None:
    bench.disk.errors = [StorageFull("full")] * 1000
    bench.writer.put([append(1, 1), append(2, 2)])
    call = asyncio.ensure_future(bench.writer.call(lambda: list(bench.disk.steps)))
    await asyncio.wait_for(bench.full.wait(), TIMEOUT)
    assert not call.done()
    bench.writer.stop_waiting_for_space()
    assert await asyncio.wait_for(call, TIMEOUT) == []
    assert (bench.done, bench.failures) == ([], [])


async def test_a_stop_does_not_wait_for_room(bench: Bench) -> None:
    bench.disk.errors = [StorageFull("full")] * 1000
    bench.writer.put([append(1, 1), append(2, 2)])
    await asyncio.to_thread(bench.disk.reached.wait, TIMEOUT)
    await asyncio.wait_for(bench.writer.close(), TIMEOUT)
    assert bench.disk.steps == []
    assert bench.done == []
    bench.writer = ClusterWriter(bench.disk.execute, bench._done, bench._failed, bench._full, SystemClock())


async def test_a_call_runs_after_queued_steps_and_raises_in_the_caller(bench: Bench) -> None:
    bench.writer.put([append(1, 1)])
    assert await bench.writer.call(lambda: len(bench.disk.steps)) == 1
    with pytest.raises(StorageFailed, match="ZeroDivisionError"):
        await bench.writer.call(lambda: 1 // 0)
    assert bench.failures == []
