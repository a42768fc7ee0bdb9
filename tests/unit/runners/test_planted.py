"""The planted bugs apply to the current source, and two are detected end to end. `make planted` searches for all."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from random import Random

import pytest

from tests.runners.planted import hunt
from tests.runners.planted.patches import PatchOutdated, breakages, parse, patched_files
from tests.support.seed import FIRST, SEED

pytestmark = pytest.mark.interpreted


ALL = {breakage.name: breakage for breakage in breakages()}

QUICK = [
    "ack-before-flush",
    "ack-before-replicate",
    "append-retries-again",
    "commit-offset-before-apply",
    "drop-dedup-state",
    "forget-the-vote",
    "obey-an-old-coordinator",
    "serve-above-high-watermark",
    "skip-fsync",
    "skip-fsync-of-metadata",
    "swap-before-fsync",
    "vote-twice",
]
"""Found within a few seeds; the test seed selects two."""


def test_every_planted_defect_applies_and_can_run(tmp_path: Path) -> None:
    assert len(ALL) >= 12
    for breakage in ALL.values():
        for file, text in patched_files(breakage).items():
            patched = tmp_path / breakage.name / file
            patched.parent.mkdir(parents=True, exist_ok=True)
            patched.write_text(text)
    syntax_and_names = ("--isolated", "--no-cache", "--select", "E9,F821,F822,F823")
    checked = subprocess.run(
        [sys.executable, "-m", "ruff", "check", *syntax_and_names, tmp_path], capture_output=True, text=True
    )
    assert checked.returncode == 0, checked.stdout + checked.stderr


def test_every_planted_defect_is_documented() -> None:
    assert [name for name, breakage in ALL.items() if not breakage.description.endswith(".")] == []


def test_a_defect_whose_source_has_changed_is_refused() -> None:
    diff = "--- a/flyq/version.py\n+++ b/flyq/version.py\n@@ -1,1 +1,1 @@\n-{}\n+x = 1\n"
    head = "What.\nfind: tests.sim.raft.run\n\n"
    with pytest.raises(PatchOutdated, match="0 times"):
        patched_files(parse("old", head + diff.format("not there")))
    with pytest.raises(PatchOutdated, match="gone"):
        patched_files(parse("gone", head + diff.format("")))  # an empty line matches many places


@pytest.mark.slow
@pytest.mark.parametrize("name", Random(SEED).sample(QUICK, 2))
def test_a_planted_defect_is_found(name: str, tmp_path: Path) -> None:
    assert hunt.hunt(ALL[name], tmp_path, first=FIRST, seconds=3600, seeds=500).violation


@pytest.mark.parametrize(
    ("result", "message"),
    [
        (None, "no violation"),
        (hunt.SimulationResult(True, "100 seeds, 0 violations"), "the simulation ended"),
        (hunt.SimulationResult(False, "seed 5 failed at step 3: NameError: name 'x'"), "cannot run: NameError"),
        (
            hunt.SimulationResult(False, "seed 5 failed at step 3: Violation: I5: gone"),
            "without the patch too: .*I5: gone",
        ),
    ],
)
def test_an_unrelated_failure_does_not_count_as_detection(
    result: hunt.SimulationResult | None, message: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(hunt, "copy_source", lambda *_: None)
    monkeypatch.setattr(hunt, "simulate", lambda *_: result)
    with pytest.raises(hunt.NotFound, match=message):
        hunt.hunt(ALL["skip-fsync"], tmp_path, first=5, seconds=1)
