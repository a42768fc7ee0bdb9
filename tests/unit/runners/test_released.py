"""The logic of `make test-released`."""

import ast
import json
import os
import subprocess
import sys
import types
from pathlib import Path
from unittest import mock

import pytest

import flyq
from flyq.client import api
from flyq.gateway import authenticator
from tests.compat.versions import RELEASES, shared_release
from tests.runners.released import expected, suites, tree
from tests.runners.released.causes import Causes, bypassed_interface
from tests.runners.released.internals import Moves, Package, PublicNames
from tests.support.commands import CHECKOUT, environment

PUBLIC = PublicNames(["Use `flyq.sync.connect` or flyq.client.api.Client."])


def test_the_entries_are_those_of_the_latest_release():
    assert expected.read().release == list(RELEASES)[-1]


def test_the_suites_of_applications_run_by_default():
    selected = ["client/test_admin.py", "broker/", "broker/test_http_produce.py", "new/"]
    others = ["backup/", "broker/test_damage.py", "cli/test_kubernetes.py"]
    assert [file for file in selected + others if suites.runs_by_default(f"tests/integration/{file}")] == selected


RELEASED = {
    "flyq/app/plan.py": "def moved(): ...\ndef gone(): ...\nkept = twice = OK = 1",
    "flyq/other.py": "def gone(): ...",
    "flyq/sync/__init__.py": "def connect(): ...",
}
CURRENT = {
    "flyq/app/plan.py": "kept = 1",
    "flyq/offline/plan.py": "def moved(): ...\nOK = 1",
    "flyq/other.py": "def gone(): ...\nOK = twice = 2",
    "flyq/third.py": "def connect(): ...\ntwice = 3",
    "flyq/sync/__init__.py": "",
}
MOVES = Moves(Package(RELEASED), Package(CURRENT), PUBLIC)


def test_imports_follow_internal_names_and_keep_line_numbers():
    source = "if x:\n    from flyq.app.plan import (\n        OK, gone as g, kept, moved,\n    )\nend"
    imports = "from flyq.offline.plan import OK; from flyq.app.plan import kept; from flyq.offline.plan import moved"
    assert MOVES.rewrite(source) == (f"if x:\n    {imports}\n\n\nend", {"g": "flyq.app.plan.gone"})


def test_an_ambiguous_move_is_not_followed():
    assert MOVES.rewrite("from flyq.app.plan import twice") == ("pass", {"twice": "flyq.app.plan.twice"})


RENAMED = Moves(
    Package({"flyq/old/tiering.py": "LIMIT = gone = 1\ndef run(): ...", "flyq/old/split.py": "a = b = 1"}),
    Package({"flyq/new/driver.py": "LIMIT = run = 1", "flyq/new/a.py": "a = LIMIT = 1", "flyq/new/b.py": "b = 1"}),
    PUBLIC,
)


@pytest.mark.parametrize(
    ("source", "rewritten"),
    [
        ("from flyq.old import tiering", "from flyq.new import driver as tiering"),
        ("from flyq.old import tiering as t", "from flyq.new import driver as t"),
        ("from flyq.old.tiering import LIMIT", "from flyq.new.driver import LIMIT"),
        ("import flyq.old.tiering; flyq.old.tiering.run()", "import flyq.new.driver; flyq.new.driver.run()"),
        ("patch('flyq.old.tiering.LIMIT')", "patch('flyq.new.driver.LIMIT')"),
        ("patch('flyq.old.tiering_other.LIMIT')", "patch('flyq.old.tiering_other.LIMIT')"),
        ("patch('flyq.old.split.a')", "patch('flyq.old.split.a')"),
    ],
)
def test_a_module_is_followed_to_the_one_with_most_of_its_names(source, rewritten):
    assert RENAMED.rewrite(source) == (rewritten, {})


def test_a_public_module_is_never_followed():
    moves = Moves(Package({"flyq/sync.py": "connect = 1"}), Package({"flyq/blocking.py": "connect = 1"}), PUBLIC)
    assert moves.rewrite("import flyq.sync") == ("import flyq.sync", {})


def test_a_public_import_is_never_changed():
    assert MOVES.rewrite("from flyq.sync import connect") == ("from flyq.sync import connect", {})


def cause(code, module="tests.test_old"):
    names = {"__name__": module, "flyq": flyq, "internal": authenticator, "mock": mock, "types": types}
    names |= {"patch": pytest.MonkeyPatch(), "Gateway": type("Gateway", (), {"__module__": "flyq.gateway.server"})}
    with pytest.raises(Exception) as raised:
        exec(compile(code, "/tree/tests/test_old.py", "exec"), names)
    causes = Causes(Path("/tree"), PUBLIC, {"tests/test_old.py": {"Call": "flyq.sync.call.Call"}})
    return causes.missing_internal(raised.value)


@pytest.mark.parametrize(
    ("code", "name"),
    [
        ("Call()", "flyq.sync.call.Call"),
        ("import flyq.gateway.gone", "flyq.gateway.gone"),
        ("internal.gone", "flyq.gateway.authenticator.gone"),
        ("patch.setattr(internal, 'gone', 1)", "flyq.gateway.authenticator.gone"),
        ("mock.patch.object(internal, 'gone').start()", "flyq.gateway.authenticator.gone"),
        ("Gateway().gone", "flyq.gateway.server.Gateway.gone"),
        ("flyq.Client._gone", "flyq.client.api.Client._gone"),
    ],
)
def test_a_missing_internal_name_leaves_a_test_out(code, name):
    assert cause(code) == name


@pytest.mark.slow
def test_a_helper_that_reads_a_name_to_patch_it_needs_internals():
    def wrap(monkeypatch):
        monkeypatch.setattr(api, "gone", api.gone)

    def use(monkeypatch):
        monkeypatch.setattr(api, "Client", api.gone)

    found = []
    for helper in (wrap, use):
        with pytest.raises(AttributeError) as raised:
            helper(pytest.MonkeyPatch())
        found.append(Causes(Path("/tree"), PUBLIC, {}).missing_internal(raised.value))
    assert found == ["api.gone", None]


def test_a_name_that_flyq_itself_misses_is_a_failure():
    assert cause("internal.gone", module="flyq.client.api") is None


@pytest.mark.parametrize(
    "code",
    [
        "assert False",
        "misspelled",
        "import missing_package",
        "flyq.Client.gone",
        "flyq.Producer.gone",
        "types.SimpleNamespace()._gone",
        "None._gone",
        "try:\n assert False\nfinally:\n Call()",
        "try:\n Call()\nexcept NameError as error:\n found = error\nraise ExceptionGroup('', [found, ValueError()])",
    ],
)
def test_other_failures_count(code):
    assert cause(code) is None


def reads_a_private_attribute(producer):
    assert producer._inbox.size == 0


def patches_a_module(monkeypatch):
    monkeypatch.setattr(authenticator, "LIMIT", 1)


def patches_a_path():
    mock.patch("flyq.sync.background.current", None)


def names_a_private_module():
    assert "flyq._aliases" in sys.modules


def runs_a_program(run):
    run("client = connect()\nclient._background.stop()")


def uses_only_interfaces(monkeypatch, record, run):
    run("import threading\nthreading._shutdown()", stdin="not a\nprogram")
    monkeypatch.setattr(sys, "argv", [authenticator.LIMIT, flyq.__version__, record._asdict()])
    os._exit(0)


@pytest.mark.parametrize(
    ("function", "name"),
    [
        (reads_a_private_attribute, "producer._inbox"),
        (patches_a_module, "authenticator.LIMIT"),
        (patches_a_path, "flyq.sync.background.current"),
        (names_a_private_module, "flyq._aliases"),
        (runs_a_program, "client._background"),
        (uses_only_interfaces, None),
    ],
)
def test_private_names_and_patches_are_internals(function, name):
    assert bypassed_interface(function) == name


def test_the_expected_failures_name_tests_and_results():
    for entry in expected.read().failure:
        assert entry.tests and entry.fails_with and entry.corrected


@pytest.fixture
def released_source(build_once):
    def read(file):
        release = expected.read().release
        shared_release(build_once, release)  # skips without the git history
        return subprocess.check_output(["git", "-C", CHECKOUT, "show", f"{RELEASES[release]}:{file}"], text=True)

    return read


@pytest.mark.slow
def test_each_expected_failure_matches_only_its_own(released_source):
    listed = []
    for entry in expected.read().failure:
        line = entry.fails_at
        for test in entry.tests:
            file, _, name = test.partition("[")[0].partition("::")
            [function] = [it for it in ast.parse(released_source(file)).body if vars(it).get("name") == name]
            assert function.lineno < line <= function.end_lineno, f"fails_at is outside {test}"
            assert "'pytest'" not in ast.unparse(function), f"{test} runs pytest, so it needs a [[correction]]"
            assert entry.problem(expected.Failure(entry.fails_with, [line])) is None
            assert entry.problem(expected.Failure(entry.fails_with, [line + 1]))
            assert entry.problem(expected.Failure("AssertionError: assert 1 == 0", [line])), test
            listed.append(test)
    assert len(listed) == len(set(listed))


@pytest.mark.slow
def test_each_correction_applies(released_source):
    for entry in expected.read().correction:
        source = released_source(entry.file)
        assert ast.dump(ast.parse(entry.apply(source))) != ast.dump(ast.parse(source))
        with pytest.raises(ValueError, match="which is not in"):
            entry.apply("")


OLD_TESTS = """
def test_passes(): ...
def test_internal(): Call()
def test_internal_state(request): assert not request._pyfuncitem
def test_corrected(): assert 1 == 2, "wrong result"
def test_broken(): assert 1 == 2, "wrong result, but at another line"
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("listed", "selection", "code", "output"),
    [
        ("corrected", "not broken", 0, "2 ran, of which 1 failed as expected; 4 left out"),
        ("corrected", "", 1, "1 failed, 1 passed"),
        ("corrected broken", "", 1, "fails in another way"),
        ("corrected passes", "not broken", 1, "The test passes"),
        ("corrected absent", "", 1, "test_absent, which was not collected"),
        ("", "internal", 1, "No test ran"),
    ],
)
def test_the_outcome_of_a_run(tmp_path, listed, selection, code, output):
    done = run_old_tests(tmp_path, listed, selection, max_left_out=4)
    assert (done.returncode, output in done.stdout) == (code, True), done.stdout + done.stderr


@pytest.mark.slow
def test_a_run_fails_if_it_leaves_out_more_tests_than_recorded(tmp_path):
    done = run_old_tests(tmp_path, "corrected", "not broken", max_left_out=3)
    assert done.returncode == 1 and "4 tests are left out, but listed.toml allows 3" in done.stdout


def run_old_tests(tmp_path, listed, selection, max_left_out):
    files = {
        "pytest.ini": "[pytest]\ntestpaths = old",
        "old/test_a.py": OLD_TESTS,
        "old/test_b.py": "Call()\ndef test_one(): ...\nasync def test_two(): ...",
        tree.MISSING_NAMES: json.dumps({f"old/test_{x}.py": {"Call": "flyq.sync.call.Call"} for x in "ab"}),
        "flyq/__init__.py": "__version__ = '2'",
        "README.md": "",
        "tests/compat/public_api.txt": "",
        "tests/compat/public_types.txt": "",
        "listed.toml": f"release = '1'\nmax_left_out = {max_left_out}\n"
        "[[failure]]\nfails_at = 5\nfails_with = 'wrong result'\ncorrected = 'x'\n"
        f"tests = {[f'old/test_a.py::test_{name}' for name in listed.split()]}",
        "listing.py": "import pathlib, tests.runners.released.expected as e; e.FILE = pathlib.Path('listed.toml')",
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    command = [sys.executable, "-m", "pytest", "-p", "listing", "-p", "tests.runners.released.plugin"]
    variables = environment(PYTEST_DISABLE_PLUGIN_AUTOLOAD="1")
    return subprocess.run([*command, "-k", selection], cwd=tmp_path, env=variables, capture_output=True, text=True)
