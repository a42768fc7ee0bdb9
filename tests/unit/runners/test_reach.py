"""The rules by which a change selects test files."""

import pytest

from tests.runners.selection.reach import reach_of
from tests.runners.selection.recorder import slot

LIMITS, LOG, TEST = "flyq/limits.py", "flyq/log.py", "tests/unit/test_log.py"
SOURCES = {
    LIMITS: "SEGMENT = 10\nDOUBLE = 2 * SEGMENT\nOTHER = 1\nTABLE = {}\nTABLE.update(a=1)\ndef look(): return TABLE\n",
    LOG: """
from flyq import limits
from flyq.limits import DOUBLE
from os import fsync

class Log:
    retries = 3
    def append(self): return limits.SEGMENT
    def flush(self): fsync(1)
    @property
    def size(self): return 1
    @size.setter
    def size(self, value): pass

class Compacted(Log):
    def clean(self):
        def inner(): return 5

def roll(factor=2): return DOUBLE * factor
def create(): return Log()
""",
    "flyq/unrelated.py": "SEGMENT = 3\ndef read(): return SEGMENT\n",
    TEST: "from flyq.limits import OTHER\n",
    "tests/unit/conftest.py": "A = 1\n",
}
LOG_METHODS = {"Log.append", "Log.flush", "Log.size"}
FUNCTIONS = dict.fromkeys((*LOG_METHODS, "Compacted.clean", "roll", "create"), LOG)
FUNCTIONS |= {"look": LIMITS, "read": "flyq/unrelated.py"}


def reach(path, old, new):
    assert SOURCES[path].count(old) == 1
    return reach_of({path: SOURCES[path]}, SOURCES | {path: SOURCES[path].replace(old, new)})


@pytest.mark.parametrize(
    ("path", "old", "new", "functions"),
    [
        pytest.param(LOG, "fsync(1)", "fsync(2)", {"Log.flush"}, id="body"),
        pytest.param(LOG, "fsync(1)", "fsync( 1 )  # why", set(), id="comment"),
        pytest.param(LOG, "factor=2", "factor=3", {"roll"}, id="default"),
        pytest.param(LOG, "return 5", "return 6", {"Compacted.clean"}, id="nested function"),
        pytest.param(LOG, "return 1", "return 2", {"Log.size"}, id="getter"),
        pytest.param(LOG, "def create(): return Log()", "", {"create"}, id="removed function"),
        pytest.param(LOG, "def roll", "@cache\ndef roll", {"roll"}, id="decorator"),
        pytest.param(LOG, "from os import", "from posix import", {"Log.flush"}, id="import"),
        pytest.param(LOG, "retries = 3", "retries = 4", {*LOG_METHODS, "Compacted.clean", "create"}, id="attribute"),
        pytest.param(
            LOG, "    def clean", "    def flush(self): pass\n    def clean", {"Compacted.clean"}, id="override"
        ),
        pytest.param(LIMITS, "= 10", "= 11", {"Log.append", "roll"}, id="constant"),
        pytest.param(LIMITS, "a=1", "a=2", {"look", "Log.append", "roll"}, id="statement"),
    ],
)
def test_a_change_reaches_the_functions_that_depend_on_it(path, old, new, functions):
    found = reach(path, old, new)
    assert {name for name, file in FUNCTIONS.items() if found.includes("tests/x", {slot(file, name)})} == functions


@pytest.mark.parametrize(
    ("path", "old", "new", "selected"),
    [
        (LOG, "fsync(1)", "fsync(2)", set()),
        (LIMITS, "OTHER = 1", "OTHER = 2", {TEST}),
        (TEST, "OTHER", "OTHER  # why", {TEST}),
        ("tests/unit/conftest.py", "1", "2", {TEST, "tests/unit/test_other.py"}),
    ],
)
def test_test_files_that_are_selected_without_a_call(path, old, new, selected):
    files = {TEST, "tests/unit/test_other.py", "tests/sim/test_log.py", "tests/architecture/test_layers.py"}
    found = reach(path, old, new)
    assert {file for file in files if found.includes(file, set())} == {*selected, "tests/architecture/test_layers.py"}


@pytest.mark.parametrize("path", ["README.md", LOG])
def test_a_file_reaches_the_tests_that_opened_it(path):
    found = reach_of({path: SOURCES.get(path, "")}, SOURCES)
    assert found.includes(TEST, {slot(path)})
    assert not found.includes(TEST, {slot("docs/index.md")})


@pytest.mark.parametrize(
    "path",
    ["pyproject.toml", "flyq/a.pxd", "flyq/records/header.py", "deploy/values.yaml", "tests/support/plugins/tiers.py"],
)
def test_a_file_whose_use_is_not_recorded_reaches_everything(path):
    assert reach_of({path: ""}, SOURCES).includes(TEST, set())


def test_a_syntax_error_reaches_everything():
    assert reach(LOG, "fsync(1)", "fsync(").includes(TEST, set())


def test_no_change_reaches_nothing():
    assert not reach_of({}, SOURCES).includes("tests/architecture/test_layers.py", {slot(LOG)})
