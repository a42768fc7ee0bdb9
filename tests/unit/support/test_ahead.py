"""Calls marked `ahead` run in the background and deliver their results or errors. A stopped run leaves none."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from tests.support.commands import environment

CONFTEST = """
import tests.support.ahead
def pytest_configure(config):
    config.addinivalue_line("markers", "ahead")
    config.pluginmanager.register(tests.support.ahead.Ahead())
"""
TESTS = """
import time
from functools import partial
import pytest

@pytest.mark.ahead(partial(pow, 2, 10), partial(pow, 3, 2))
def test_results(ahead):
    assert ahead == [1024, 9]

@pytest.mark.ahead(partial(int, "no number"))
def test_error(ahead):
    pass

@pytest.mark.ahead(partial(time.sleep, 600))
def test_later(ahead):
    pass
"""


def test_calls_are_made_ahead(tmp_path: Path) -> None:
    (tmp_path / "conftest.py").write_text(CONFTEST)
    (tmp_path / "test_it.py").write_text(TESTS)
    options = "-q", "-x", "-p", "no:cacheprovider", "--rootdir", str(tmp_path)
    command = [sys.executable, "-m", "pytest", *options, tmp_path]
    done = subprocess.run(command, env=environment(), capture_output=True, text=True, check=False, timeout=120)
    assert "ValueError: invalid literal for int() with base 10: 'no number'" in done.stdout, done.stdout + done.stderr
    assert "1 passed, 1 error" in done.stdout
