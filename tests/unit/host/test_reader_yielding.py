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
def rests(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """After which looks at the clock there was a rest; it goes on by 1.5 ms with each."""
    after, looks = [], 0

    def look() -> float:
        nonlocal looks
        looks += 1
        return looks * 0.0015

    monkeypatch.setattr(fair_turns, "_slice", fair_turns._TimeSlice())
    monkeypatch.setattr(fair_turns.time, "perf_counter", look)
    monkeypatch.setattr(fair_turns.time, "sleep", lambda seconds: after.append(looks))
    return after


def test_a_reader_rests_every_four_milliseconds(rests: list[int], tmp_path: Path) -> None:
    path = tmp_path / "data"
    path.write_bytes(b"data")
    file = OsFileSystem().open_read(str(path))
    assert [bytes(file.pread(4, 0)) for _ in range(10)] == [b"data"] * 10
    file.close()
    assert rests == [1, 4, 7, 10]


def test_each_thread_has_its_own_turn(rests: list[int]) -> None:
    fair_turns.yield_gil()
    other = threading.Thread(target=fair_turns.yield_gil)
    other.start()
    other.join()
    assert rests == [1, 2]
