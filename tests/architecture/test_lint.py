"""ruff, its formatter and mypy --strict, as tests."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
DIRECTORIES = [name for name in ("flyq", "tests", "bench", "deploy", "examples") if (ROOT / name).is_dir()]


def run(*command: str) -> tuple[int, str]:
    """The exit code, and what was printed."""
    result = subprocess.run(
        [sys.executable, "-m", *command], cwd=ROOT, capture_output=True, text=True, check=False, timeout=600
    )
    return result.returncode, result.stdout + result.stderr


def test_ruff_check() -> None:
    code, printed = run("ruff", "check", *DIRECTORIES)
    assert code == 0, printed


def test_ruff_format() -> None:
    code, printed = run("ruff", "format", "--check", *DIRECTORIES)
    assert code == 0, printed


@pytest.mark.ahead(partial(run, "mypy", "--strict"))
def test_mypy_strict(ahead: Sequence[tuple[int, str]]) -> None:
    [(code, printed)] = ahead
    assert code == 0, printed
