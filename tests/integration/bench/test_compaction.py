"""The compaction benchmark runs on FlyQ. No test checks a speed or starts another system."""

from __future__ import annotations

import subprocess
import sys

import pytest

pytestmark = pytest.mark.heavy


def run(module: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    result = subprocess.run([sys.executable, "-m", module, *arguments], capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
    return result


def test_every_row_of_flyq_gives_a_sample() -> None:
    assert run("bench.compaction", "--smoke", "--no-references", "/flyq/").stderr.count("/flyq/confluent ") == 6
