"""The jobs of `make test-all` run every test, and run a test that is not fast only once."""

import re
import subprocess
import sys
from collections import Counter

import pytest

from tests.runners import run_all
from tests.support.commands import environment

FILES = {
    "fast": "print('only fast tests')",
    "fast_source": "@pytest.mark.interpreted",
    "slow": "@pytest.mark.slow",
    "slow_source": "pytestmark = [\n    pytest.mark.slow,\n    pytest.mark.interpreted,\n]",
    "slow_privileged": "@pytest.mark.privileged",
    "slow_quoted": "'''\npytestmark = pytest.mark.slow\n'''",
    "extended_case": "pytestmark = pytest.mark.slow\n@pytest.mark.extended",
    "extended_source": "@pytest.mark.extended\n@pytest.mark.interpreted",
    "heavy_although_extended": "@pytest.mark.extended\n@pytest.mark.heavy",
    "heavy_module": "pytestmark = pytest.mark.heavy\nprint('imported')",
    "heavy_case": "pytestmark = pytest.mark.slow\n@pytest.mark.heavy",
    "heavy_source": "@pytest.mark.heavy\n@pytest.mark.interpreted",
} | {f"heavy_{number}": "@pytest.mark.heavy" for number in range(9)}
PYTEST = """
import sys, pytest
from tests.support.plugins import tiers
tiers.COMPILED_CORE = sys.argv[1] == "True"
sys.exit(pytest.main(["--collect-only", "-qs", *sys.argv[2:]], [tiers]))
"""


def collect(directory, compiled, *options):
    command, env = (
        [sys.executable, "-c", PYTEST, str(compiled), *options],
        environment(PYTEST_DISABLE_PLUGIN_AUTOLOAD="1"),
    )
    return subprocess.run(command, cwd=directory, env=env, capture_output=True, text=True)


@pytest.mark.slow
def test_each_test_is_in_one_job_of_its_tier(tmp_path):
    for name, text in FILES.items():
        (tmp_path / f"test_{name}.py").write_text(f"import pytest\n{text}\ndef test_{name}(): ...")
    runs = Counter()
    for part, jobs in run_all.plan({}).items():
        for job in jobs:
            if tier := re.search(r"TIERS=(\w+)", " ".join(job.arguments)):
                compiled = "COMPILED=1" in job.arguments
                result = collect(tmp_path, compiled, f"--tier={tier[1]}", *job.options.split())
                output = result.stdout
                assert result.returncode == 0, output
                assert part != "ci" or "imported" not in output
                assert ("only fast tests" in output) == (tier[1] == "fast")
                for name in re.findall(r"::test_(\w+)", output):
                    assert name.startswith(tier[1]) and (part == "ci") == name.startswith(("fast", "slow"))
                    assert compiled != (name == "fast" or name.endswith("source"))
                    runs[name] += 1
    assert runs == dict.fromkeys(FILES, 1)


@pytest.mark.slow
@pytest.mark.parametrize("marker", ["interpreted", "slow"])
def test_a_marker_that_no_job_would_find_is_refused(tmp_path, marker):
    (tmp_path / "marks.py").write_text(f"import pytest\nhidden = pytest.mark.{marker}")
    (tmp_path / "test_hidden.py").write_text("from marks import hidden\n@hidden\ndef test_hidden(): ...")
    result = collect(tmp_path, True)
    assert result.returncode == pytest.ExitCode.USAGE_ERROR and "in its own file" in result.stderr


CASES = """
import pytest
@pytest.mark.slow
@pytest.mark.extended_except({})
@pytest.mark.parametrize("name", ["one", "two", "three", pytest.param("four", marks=pytest.mark.heavy)])
def test_cases(name): ...
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "slow", "extended"),
    [("'wo', 'ree'", ["two", "three"], ["one"]), ("first=1", ["one"], ["two", "three"])],
)
def test_the_cases_that_are_not_excepted_are_extended(tmp_path, arguments, slow, extended):
    (tmp_path / "test_cases.py").write_text(CASES.format(arguments))
    for tier, expected in {"slow": slow, "extended": extended}.items():
        assert re.findall(r"::test_cases\[(\w+)]", collect(tmp_path, True, f"--tier={tier}").stdout) == expected


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("'two', 'five'", "no case of test_cases has 'five' in its ID"),
        ("frist=2", "unexpected keyword argument 'frist'"),
        ("", "keeps no case of test_cases"),
    ],
)
def test_an_exception_that_names_no_case_is_refused(tmp_path, arguments, message):
    (tmp_path / "test_cases.py").write_text(CASES.format(arguments))
    result = collect(tmp_path, True)
    assert result.returncode != 0 and message in result.stdout


@pytest.mark.parametrize(
    ("variables", "expected"),
    [
        ({}, ["COMPILED=1"]),
        ({"FLYQ_TEST_PRIVILEGED": "1"}, ["COMPILED=1", "PYTHON=newest"]),
        ({"FLYQ_TEST_PRIVILEGED": "1", "PYTHON": "python3.12"}, ["COMPILED=1"]),
        ({"FLYQ_NO_EXTENSIONS": "1"}, ["COMPILED=0"]),
        ({"COMPILED": "0"}, ["COMPILED=0"]),
    ],
)
def test_variables_select_the_environment(variables, expected):
    [job] = [job for job in run_all.plan(variables)["ci"] if job.name == "slow"]
    assert job.arguments == ["test", "TIERS=slow", *expected]


def test_a_failed_job_fails_the_run_after_the_others(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(run_all.os, "environ", {})
    monkeypatch.setattr(run_all.subprocess, "call", lambda command: int("lint" in command))
    assert run_all.main(["ci"]) == 1
    assert re.findall(r"FAILED|passed", capsys.readouterr().out) == ["FAILED", "passed", "passed", "passed"]
    assert run_all.main(["1"]) == 0
    with pytest.raises(SystemExit, match="unknown PART '4'"):
        run_all.main(["4"])


def test_the_release_check_adds_the_extended_tier_and_the_campaigns_on_the_wheel_to_ci(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(run_all.os, "environ", {})
    commands = []
    monkeypatch.setattr(run_all.subprocess, "call", lambda command: commands.append(command) or int("sim" in command))
    assert run_all.main(["ci"]) == 0
    ci, commands[:] = list(commands), []
    assert run_all.main(["release"]) == 1
    assert commands[:2] == ci[:2]
    for release, slow in zip(commands[2:4], ci[2:], strict=True):
        assert release[:-1] == [word.replace("TIERS=slow", "TIERS=slow extended") for word in slow[:-1]]
        assert ("--interpreted" in release[-1]) == ("--interpreted" in slow[-1])
    further = commands[len(ci) :]
    assert [command[2] for command in further] == ["test", "sim", "chaos"]
    assert all("COMPILED=1" in command for command in further)
