"""ruff, its formatter and mypy --strict, as tests."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[2]
DIRECTORIES = [name for name in ("flyq", "tests", "bench", "deploy", "examples", "tools") if (ROOT / name).is_dir()]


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


def test_mypy_strict() -> None:
    code, printed = run("mypy", "--strict")
    assert code == 0, printed
