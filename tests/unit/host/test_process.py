"""Process statistics from the operating system, and the open file limit."""

from __future__ import annotations

import resource
import sys
import time
from pathlib import Path

import pytest

from flyq.host import process

linux = pytest.mark.skipif(sys.platform != "linux", reason="/proc is Linux's")


@linux
def test_open_files_are_counted(tmp_path: Path) -> None:
    before, limit = process.open_files()
    with (tmp_path / "a").open("w"), (tmp_path / "b").open("w"):
        after, _ = process.open_files()
    assert after == before + 2
    assert limit == -1 or limit >= after


@linux
def test_memory_and_filesystem(tmp_path: Path) -> None:
    assert process.resident_bytes() > 1024 * 1024
    assert process.filesystem_of("/proc/self") == "proc"
    assert process.filesystem_of(str(tmp_path))
    assert process.filesystem_of(str(tmp_path / "none" / "such")) == process.filesystem_of(str(tmp_path))


@pytest.mark.skipif(process.freed_bytes() < 0, reason="the C library does not tell")
def test_memory_that_was_freed_and_is_kept() -> None:
    blocks = [bytes(64 * 1024) for _ in range(200)]
    before = process.freed_bytes()
    last = blocks[-1]  # behind the others: what lies before it cannot go back to the system
    del blocks
    assert process.freed_bytes() > before + 6 * 1024 * 1024
    assert last


def test_python_runtime_information() -> None:
    assert process.python_version().split()[1].startswith("3.")


@linux
def test_numbers_as_prometheus_clients_name_them() -> None:
    found = process.process_metrics()
    memory = {"virtual_memory_bytes", "resident_memory_bytes"}
    memory |= {"freed_memory_bytes"} if process.freed_bytes() >= 0 else set()
    assert found.keys() == {"cpu_seconds_total", "open_fds", "max_fds", "start_time_seconds"} | memory
    assert found["virtual_memory_bytes"] >= found["resident_memory_bytes"] > 1024 * 1024
    assert found["cpu_seconds_total"] > 0
    assert time.time() - 24 * 3600 < found["start_time_seconds"] < time.time() + 1


@linux
def test_the_start_time_stays_when_the_clock_is_set(monkeypatch: pytest.MonkeyPatch) -> None:
    started, later = process.process_metrics()["start_time_seconds"], time.time() + 5
    monkeypatch.setattr(time, "time", lambda: later)
    assert process.process_metrics()["start_time_seconds"] == started


@linux
def test_a_low_limit_of_open_files_is_raised() -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (512, hard))
        process.raise_open_files_limit()
        assert resource.getrlimit(resource.RLIMIT_NOFILE) == (min(hard, 65_536), hard)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
