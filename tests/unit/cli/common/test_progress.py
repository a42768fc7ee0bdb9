"""Progress is always counted, but drawn only on a terminal."""

from __future__ import annotations

import io

import pytest

from flyq.cli.common.progress import Progress
from tests.support.clock import ManualClock


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


def test_nothing_is_drawn_without_a_terminal(capsys: pytest.CaptureFixture[str]) -> None:
    clock = ManualClock()
    with Progress("read", clock=clock) as progress:
        clock.advance(5)
        progress.add(10, 100)
    assert capsys.readouterr() == ("", "")


def test_a_terminal_is_drawn_on_at_most_ten_times_a_second(monkeypatch: pytest.MonkeyPatch) -> None:
    terminal = Terminal()
    monkeypatch.setattr("sys.stderr", terminal)
    clock = ManualClock()
    with Progress("read", clock=clock, total=2000) as progress:
        for _ in range(100):
            clock.advance(0.01)
            progress.add(10, 1_000_000)
    assert 9 <= terminal.getvalue().count("read ") <= 10
    assert "of 2,000 records" in terminal.getvalue()
    assert terminal.getvalue().endswith("\r\x1b[K")
    assert progress.rates() == "1,000 records/s, 100.0 MB/s"


def test_no_progress_is_quiet_on_a_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    terminal = Terminal()
    monkeypatch.setattr("sys.stderr", terminal)
    clock = ManualClock()
    with Progress("read", enabled=False, clock=clock) as progress:
        clock.advance(9)
        progress.add(1, 1)
    assert terminal.getvalue() == ""
