"""The micro-benchmarks run, and can compare two versions. Speeds are not checked."""

from __future__ import annotations

import os
import random
import select
import subprocess
import sys
from pathlib import Path

import pytest

from bench.compare_micro import compare_micro
from bench.significance import MIN_RUNS, PairedRun, compare_runs, excluded_per_tail
from bench.source_tree import SourceTree, make_tree

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[3]


@pytest.mark.extended
def test_every_benchmark_runs_once() -> None:
    command = (sys.executable, "-m", "pytest", "bench/micro", "--benchmark-disable", "-q", "-p", "no:cacheprovider")
    run = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False, timeout=120)
    assert run.returncode == 0, run.stdout[-3000:]
    assert " passed" in run.stdout and "skipped" not in run.stdout


@pytest.mark.interpreted
@pytest.mark.heavy
@pytest.mark.skipif(not (ROOT / ".git").exists(), reason="there are no commits to compare with")
def test_a_commit_falls_back_to_its_own_benchmarks_and_is_measured(tmp_path: Path) -> None:
    base, head = make_tree(tmp_path / "base", "HEAD"), make_tree(tmp_path / "head", None)
    (base.directory / "bench/micro/test_frames.py").write_text("import flyq.moved")
    results, [note] = compare_micro((base, head), 1, "test_one_large")
    assert "uses its own bench/" in note and "flyq.moved" in note
    assert set(results) == {"frames: one_large"}
    assert min(results["frames: one_large"].comparison) > 0


def test_an_interrupted_run_leaves_no_descendant_process(tmp_path: Path) -> None:
    program = f"""
import subprocess, sys
sleep = "import time; print('up', flush=True); time.sleep(600)"
subprocess.Popen([sys.executable, "-c", sleep], stdout=open({str(tmp_path / "up")!r}, "w")).wait()
"""
    os.mkfifo(tmp_path / "up")
    with pytest.raises(KeyboardInterrupt), SourceTree(None, tmp_path).run_python("-c", program) as process:
        up = (tmp_path / "up").open()
        assert up.readline() == "up\n"
        raise KeyboardInterrupt
    assert process.returncode is not None
    with up:
        assert select.select([up], [], [], 10)[0], "a descendant still has the FIFO open"
        assert up.read() == ""


def paired_runs(count: int, ratio: float, noise: float) -> list[PairedRun]:
    rng = random.Random(3)
    runs = []
    for _ in range(count):
        base = rng.uniform(1, 3)
        noisy_ratio = ratio * rng.uniform(1 - noise, 1 + noise)
        runs.append(PairedRun(base, base * noisy_ratio, noisy_ratio))
    return runs


def test_only_differences_beyond_the_noise_are_significant() -> None:
    assert not compare_runs(paired_runs(20, 1.0, 0.1)).is_significant
    assert not compare_runs(paired_runs(20, 0.98, 0.1)).is_significant
    faster = compare_runs(paired_runs(20, 0.8, 0.1))
    assert faster.is_significant and 0.7 < faster.low < faster.ratio < faster.high < 0.9
    assert not compare_runs(paired_runs(MIN_RUNS - 1, 0.5, 0.0)).is_significant
    assert compare_runs(paired_runs(MIN_RUNS, 0.5, 0.0)).is_significant


@pytest.mark.parametrize(("count", "excluded"), [(1, 0), (9, 0), (11, 0), (12, 0), (13, 1), (20, 3), (100, 35)])
def test_the_interval_follows_the_sign_test(count: int, excluded: int) -> None:
    """The expected values come from a table of the binomial distribution."""
    assert excluded_per_tail(count) == excluded
