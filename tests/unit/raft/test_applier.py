"""Applying committed entries: time slices, order, snapshots and invariant violations (RF2, RF12, RF14)."""

from __future__ import annotations

import asyncio
import itertools
import threading
from typing import Any

import pytest

from flyq.model.errors import CorruptState, FlyqError
from flyq.raft.applier import Applier
from flyq.raft.interfaces import NodeMustEnd
from flyq.raft.journal_format import KIND_COMMAND, KIND_NOOP, Entry
from flyq.raft.machine_types import SnapshotData
from tests.support.clock import ManualClock


class Log:
    """Entries from 1 on; even ones are no-ops. Nothing is held below `base`."""

    def __init__(self, base: int = 0) -> None:
        self.base = base

    def entries(self, first: int, last: int) -> tuple[Entry, ...]:
        if first <= self.base:
            return ()
        return tuple(
            Entry(index, 1, KIND_COMMAND if index % 2 else KIND_NOOP, b"%d" % index) for index in range(first, last + 1)
        )


class Machine:
    """Each command takes a millisecond."""

    def __init__(self, clock: ManualClock) -> None:
        self.clock = clock
        self.applied: list[int] = []
        self.poison = -1

    def preparation(self, index: int, command: bytes) -> None:
        return None

    def apply(self, index: int, command: bytes) -> str:
        if index == self.poison:
            raise ValueError("poison")
        assert command == b"%d" % index
        self.clock.advance(0.001)
        self.applied.append(index)
        return f"result {index}"

    def snapshot_pieces(self) -> list[bytes]:
        if self.poison == 0:
            raise ValueError("poison")
        return [b"state"]

    def restore_preparation(self, data: bytes) -> None:
        return None

    def restore(self, data: bytes, index: int) -> None:
        self.applied = [index]


class Bench:
    def __init__(self) -> None:
        self.clock = ManualClock()
        self.machine = Machine(self.clock)
        self.results: list[tuple[int, Any]] = []
        self.failures: list[FlyqError] = []
        self.applier = Applier(
            self.machine,
            self.clock,
            lambda *result: self.results.append(result),
            self.failures.append,
            lambda index: None,
        )


@pytest.fixture
async def bench() -> Bench:
    return Bench()


async def test_applying_yields_to_the_loop_every_5_ms(bench: Bench) -> None:
    lengths: list[int] = []

    def other() -> None:
        lengths.append(len(bench.machine.applied))
        if len(bench.machine.applied) < 50:
            asyncio.get_running_loop().call_soon(other)

    bench.applier.commit(Log(), 100)
    assert bench.machine.applied == []  # not in the caller's time
    asyncio.get_running_loop().call_soon(other)
    await bench.applier.drained()
    await asyncio.sleep(0)
    assert max(later - earlier for earlier, later in itertools.pairwise(lengths)) <= 6
    assert bench.machine.applied == list(range(1, 100, 2))


async def test_at_once_applies_one_slice_in_the_call_and_never_inside_another(bench: Bench) -> None:
    notified: list[int] = []

    def commit_more(index: int, result: Any) -> None:
        bench.applier.commit(Log(), 100, at_once=True)
        notified.append(index)

    bench.applier.subscribe(commit_more, None)
    bench.applier.commit(Log(), 1, at_once=True)
    assert 0 < len(bench.machine.applied) <= 6
    await bench.applier.drained()
    assert notified == bench.machine.applied == list(range(1, 100, 2))


async def test_entries_complete_in_order_and_subscribers_are_notified(bench: Bench) -> None:
    received: list[tuple[int, Any]] = []
    bench.applier.subscribe(lambda *arguments: received.append(arguments), None)
    bench.applier.commit(Log(), 3)
    bench.applier.commit(Log(), 2)  # never back
    await bench.applier.drained()
    assert bench.results == [(1, "result 1"), (2, None), (3, "result 3")]
    assert received == [(1, "result 1"), (3, "result 3")]
    assert (bench.applier.index, bench.applier.last_command) == (3, 3)
    bench.applier.commit(Log(), 4)
    await bench.applier.drained()
    assert (bench.applier.index, bench.applier.last_command) == (4, 3)


async def test_a_snapshot_replaces_what_is_missing_and_never_moves_back(bench: Bench) -> None:
    received: list[Any] = []
    bench.applier.subscribe(
        lambda index, result: received.append(index), lambda index: received.append(("restored", index))
    )
    bench.applier.commit(Log(base=10), 12)  # entries up to 10 are not held: a snapshot is on its way
    for _ in range(5):
        await asyncio.sleep(0)
    assert received == []
    bench.applier.restore(SnapshotData(10, 1, b"state"))
    bench.applier.restore(SnapshotData(8, 1, b"older"))
    bench.applier.commit(Log(base=10), 13)
    await bench.applier.drained()
    assert received == [("restored", 10), 11, 13]
    assert bench.machine.applied == [10, 11, 13]


@pytest.mark.parametrize("failing_part", ["machine", "subscriber"])
async def test_a_broken_invariant_is_fatal(bench: Bench, failing_part: str) -> None:
    def subscriber(index: int, result: Any) -> None:
        if failing_part == "subscriber" and index == 5:
            raise KeyError("a subscriber")

    bench.applier.subscribe(subscriber, None)
    bench.machine.poison = 5 if failing_part == "machine" else -1
    bench.applier.commit(Log(), 20)
    await bench.applier.drained()
    bench.applier.commit(Log(), 30)
    for _ in range(5):
        await asyncio.sleep(0)
    assert len(bench.failures) == 1
    assert "index 5" in bench.failures[0].message
    assert bench.machine.applied == ([1, 3] if failing_part == "machine" else [1, 3, 5])


@pytest.mark.parametrize("count", [2, 5])
async def test_a_large_snapshot_is_complete(bench: Bench, count) -> None:
    pieces = [bytes([number]) * 600_000 for number in range(count)]
    bench.machine.snapshot_pieces = lambda: pieces
    index, body = await bench.applier.capture()
    assert (index, body[:]) == (0, b"".join(pieces))
    assert max(map(len, body.parts)) == 1_200_000


async def test_a_snapshot_that_raises_is_fatal(bench: Bench) -> None:
    assert await bench.applier.capture() == (0, b"state")
    bench.machine.poison = 0
    with pytest.raises(FlyqError, match="poison"):
        await bench.applier.capture()
    assert len(bench.failures) == 1


async def test_a_subscriber_may_end_the_node_on_purpose(bench: Bench) -> None:
    """M9: before the next command is applied, with a reason of its own."""
    end = NodeMustEnd("the cluster is at a level that this version does not know")

    def subscriber(index: int, result: Any) -> None:
        if index == 5:
            raise end

    bench.applier.subscribe(subscriber, None)
    bench.applier.commit(Log(), 20)
    await bench.applier.drained()
    assert bench.failures == [end]
    assert bench.machine.applied == [1, 3, 5]


async def test_a_snapshot_ends_before_the_journal_has_grown_much(bench: Bench, monkeypatch) -> None:
    monkeypatch.setattr("flyq.raft.applier.SNAPSHOT_DOUBLING_BYTES", 10)
    bench.machine.snapshot_pieces = lambda: (bench.clock.advance(0.001) or b"x" for _ in range(1_000))

    async def pause(seconds: float) -> None:
        bench.applier.commit(Log(), bench.applier.index + 10)
        await bench.applier.drained()

    with monkeypatch.context() as patch:
        patch.setattr(asyncio, "sleep", pause)
        assert await bench.applier.capture() == (0, b"x" * 1_000)
    assert 0 < bench.applier.index < 150


@pytest.mark.parametrize(
    ("event", "applied"), [("nothing", [1, 3, 5]), ("restore", [4, 5]), ("stop", [1]), ("error", [1])]
)
async def test_entries_wait_for_a_preparation_but_the_loop_does_not(bench: Bench, event, applied) -> None:
    loop, began, finish = asyncio.get_running_loop(), asyncio.Event(), threading.Event()

    def work() -> None:
        loop.call_soon_threadsafe(began.set)
        assert finish.wait(60) and event != "error"

    bench.machine.preparation = lambda index, command: work if index == 3 else None
    bench.applier.commit(Log(), 3)
    await began.wait()
    bench.applier.commit(Log(), 5)
    await asyncio.sleep(0)
    assert await bench.applier.capture() == (2, b"state") and bench.machine.applied == [1]
    if event == "restore":
        bench.applier.install(SnapshotData(4, 1, b"state"))
    elif event == "stop":
        bench.applier.stop()
    finish.set()
    await bench.applier.drained()
    await asyncio.sleep(0)
    assert bench.machine.applied == applied and len(bench.failures) == (event == "error")


@pytest.mark.parametrize(
    ("event", "expected"),
    [("nothing", [4, 5, 7, 9]), ("large", [4, 8, 9]), ("small", [4, 8, 9]), ("stop", []), ("corrupt", [])],
)
async def test_entries_wait_for_a_large_snapshot_but_the_loop_does_not(bench: Bench, event, expected) -> None:
    loop, began, finish = asyncio.get_running_loop(), asyncio.Event(), threading.Event()
    seen, corrupt = [], CorruptState("unreadable")

    def work() -> None:
        loop.call_soon_threadsafe(began.set)
        assert finish.wait(60)
        if event == "corrupt":
            raise corrupt

    bench.machine.restore_preparation = lambda data: work if data == b"large" else None
    bench.applier.subscribe(lambda index, _: seen.append(index), seen.append)
    bench.applier.commit(Log(), 3)
    bench.applier.install(SnapshotData(4, 1, b"large"))
    bench.applier.commit(Log(4), 9)
    await began.wait()
    if event in ("large", "small"):
        for index in (6, 8):
            bench.applier.install(SnapshotData(index, 1, event.encode()))
            bench.applier.commit(Log(index), 9)
    elif event == "stop":
        bench.applier.stop()
    assert await bench.applier.capture() == (0, b"state") and not seen
    finish.set()
    await bench.applier.drained()
    await asyncio.sleep(0)
    assert seen == expected and bench.failures == ([corrupt] if event == "corrupt" else [])
