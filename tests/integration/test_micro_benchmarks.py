"""The micro-benchmarks run, and can compare two versions. Speeds are not checked."""

from __future__ import annotations

import os
import random
import select
import subprocess
import sys
from pathlib import Path

import pytest

from bench.micro_turns import one_turn
from bench.sides import Side, make_side
from bench.turns import FEWEST, Turn, judge, outermost

ROOT = Path(__file__).parents[2]


def test_every_benchmark_runs_once() -> None:
    command = (sys.executable, "-m", "pytest", "bench/micro", "--benchmark-disable", "-q", "-p", "no:cacheprovider")
    run = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False, timeout=120)
    assert run.returncode == 0, run.stdout[-3000:]
    assert " passed" in run.stdout and "skipped" not in run.stdout


@pytest.mark.skipif(not (ROOT / ".git").exists(), reason="there are no commits to compare with")
def test_a_commit_is_measured_beside_the_working_tree(tmp_path: Path) -> None:
    sides = make_side(tmp_path / "base", "HEAD"), make_side(tmp_path / "head", None)
    name = "bench/micro/test_frames.py::test_one_large"
    found = one_turn(sides, [name], {}, core=0)
    assert set(found) == {name}
    assert min(found[name]) > 0


@pytest.mark.skipif(not (ROOT / ".git").exists(), reason="there are no commits to compare with")
def test_a_commit_falls_back_to_its_own_benchmarks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    tree = make_side(tmp_path / "tree", None).directory
    (tree / ".git").symlink_to(ROOT / ".git")
    (tree / "bench/micro/test_frames.py").write_text("import flyq.moved")
    monkeypatch.setattr("bench.sides.ROOT", tree)
    side = make_side(tmp_path / "base", "HEAD")
    assert "uses its own bench/" in side.note and "flyq.moved" in side.note
    assert "def test_" in (side.directory / "bench/micro/test_frames.py").read_text()


def test_nothing_is_left_of_a_run_that_is_interrupted(tmp_path: Path) -> None:
    """Nor of what it has started."""
    program = f"""
import subprocess, sys
sleep = "import time; print('up', flush=True); time.sleep(600)"
subprocess.Popen([sys.executable, "-c", sleep], stdout=open({str(tmp_path / "up")!r}, "w")).wait()
"""
    os.mkfifo(tmp_path / "up")
    with pytest.raises(KeyboardInterrupt), Side("any", tmp_path).running("-c", program) as process:
        up = (tmp_path / "up").open()
        assert up.readline() == "up\n"
        raise KeyboardInterrupt
    assert process.returncode is not None
    with up:
        assert select.select([up], [], [], 10)[0], "nobody has it open any more"
        assert up.read() == ""


def turns(count: int, ratio: float, noise: float) -> list[Turn]:
    rng = random.Random(3)
    found = []
    for _ in range(count):
        base = rng.uniform(1, 3)
        each = ratio * rng.uniform(1 - noise, 1 + noise)
        found.append(Turn(base, base * each, each))
    return found


def test_only_what_is_outside_of_the_noise_is_a_difference() -> None:
    assert not judge(turns(20, 1.0, 0.1)).differs
    assert not judge(turns(20, 0.98, 0.1)).differs
    faster = judge(turns(20, 0.8, 0.1))
    assert faster.differs and 0.7 < faster.low < faster.ratio < faster.high < 0.9
    assert not judge(turns(FEWEST - 1, 0.5, 0.0)).differs
    assert judge(turns(FEWEST, 0.5, 0.0)).differs


@pytest.mark.parametrize(("count", "left_out"), [(1, 0), (9, 0), (11, 0), (12, 0), (13, 1), (20, 3), (100, 35)])
def test_a_range_leaves_out_what_chance_allows(count: int, left_out: int) -> None:
    """By the table of the binomial distribution."""
    assert outermost(count) == left_out
