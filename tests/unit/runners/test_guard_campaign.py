"""A mutant counts as detected only if it makes a test fail or hang that passes without it."""

import json
import os
import subprocess
import sys

import pytest

from tests.support.commands import CHECKOUT

pytestmark = [pytest.mark.slow, pytest.mark.interpreted]

GUARDED = """
def may_delete(is_expired, is_stored, is_idle, is_untested) -> bool:
    return is_expired and is_stored and is_idle and is_untested
"""
TESTS = """
import time
from guarded import may_delete

def test_fails_anyway():
    assert may_delete(True, True, True, False) is None

def test_detects():
    assert not may_delete(False, True, True, True)

def test_hangs():
    if may_delete(True, False, True, True):
        time.sleep(600)

def test_prepares():
    global is_prepared
    is_prepared = True

def test_fails_alone():
    may_delete(True, True, False, True)
    assert is_prepared
"""
RUN = """
import json, pathlib, pytest
from tests.runners.guards import campaign, clauses
campaign.MIN_HANG_SECONDS = 3
switch = clauses.Switch()
switch.instrument(clauses.Guard("guarded.py", "may_delete"))
plugin = campaign.Campaign(switch, (), {}, {})
assert pytest.main([], [plugin]) == 0
pathlib.Path("result.json").write_text(json.dumps([plugin.detected, plugin.failing]))
"""


def test_only_a_failure_that_the_mutant_causes_detects_it(tmp_path):
    (tmp_path / "guarded.py").write_text(GUARDED)
    (tmp_path / "test_it.py").write_text(TESTS)
    variables = {"PYTHONPATH": str(CHECKOUT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    subprocess.run([sys.executable, "-c", RUN], cwd=tmp_path, env=os.environ | variables, check=True)
    detected, failing = json.loads((tmp_path / "result.json").read_text())
    assert detected == {
        "guarded.py::may_delete: `is_expired` is True": "test_it.py::test_detects",
        "guarded.py::may_delete: `is_stored` is True": "test_it.py::test_hangs",
    }
    assert failing == {"test_it.py::test_fails_anyway": "AssertionError"}
