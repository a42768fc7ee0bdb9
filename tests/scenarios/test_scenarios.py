"""Run every replication scenario; see `driver` for the script language."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.scenarios.driver import Scenario

SCENARIOS = sorted(Path(__file__).parent.glob("*.txt"))


@pytest.mark.parametrize("path", SCENARIOS, ids=lambda path: path.stem)
def test_scenario(path: Path) -> None:
    Scenario().play(path)


def test_there_are_enough_scenarios() -> None:
    assert len(SCENARIOS) >= 20


def test_a_wrong_expectation_fails(tmp_path: Path) -> None:
    script = tmp_path / "wrong.txt"
    script.write_text("brokers 3\ntopic rf=3 m=2\nsend a\nrun 1\nexpect log 1 b\n")
    with pytest.raises(AssertionError, match=r"wrong.txt:5: expect log 1 b"):
        Scenario().play(script)
