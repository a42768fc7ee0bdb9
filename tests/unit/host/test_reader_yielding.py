"""A thread that reads heavily yields to other threads.

Without this, `test_readers_run_beside_appends_rolls_and_deletions` would take minutes.
"""

from __future__ import annotations

import threading
from pathlib import Path

import pytest

from flyq.host import fair_turns
from flyq.host.os_filesystem import OsFileSystem


@pytest.fixture
def pauses(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The numbers of the clock reads that were followed by a pause. Each read advances the clock by 1.5 ms."""
    after, clock_reads = [], 0

    def read_clock() -> float:
        nonlocal clock_reads
        clock_reads += 1
        return clock_reads * 0.0015

    monkeypatch.setattr(fair_turns, "_slice", fair_turns._TimeSlice())
    monkeypatch.setattr(fair_turns.time, "perf_counter", read_clock)
    monkeypatch.setattr(fair_turns.time, "sleep", lambda seconds: after.append(clock_reads))
    return after


def test_a_reader_rests_every_four_milliseconds(pauses: list[int], tmp_path: Path) -> None:
    path = tmp_path / "data"
    path.write_bytes(b"data")
    file = OsFileSystem().open_read(str(path))
    assert [bytes(file.pread(4, 0)) for _ in range(10)] == [b"data"] * 10
    file.close()
    assert pauses == [1, 4, 7, 10]


def test_each_thread_has_its_own_turn(pauses: list[int]) -> None:
    fair_turns.yield_gil()
    other = threading.Thread(target=fair_turns.yield_gil)
    other.start()
    other.join()
    assert pauses == [1, 2]
