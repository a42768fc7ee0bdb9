"""What `make test-arm` selects and installs."""

import pytest

from tests.arm.__main__ import LEFT_OUT, SUITES
from tests.runners import run_all
from tests.support.commands import CHECKOUT
from tests.support.programs import arm_tools


def test_the_listed_tests_exist():
    """pytest ignores a missing entry of `testpaths`, so a renamed file would no longer run."""
    assert [path for path in SUITES if not (CHECKOUT / path).exists()] == []
    for path, name in (test.split("::") for test in LEFT_OUT):
        assert f"def {name}(" in (CHECKOUT / path).read_text()


def test_it_runs_before_a_release_but_not_in_ci():
    assert [part for part, jobs in run_all.plan({}).items() for job in jobs if "test-arm" in job.arguments] == ["1"]


@pytest.mark.parametrize(("privileged", "expected"), [("", []), ("1", ["qemu-user"])])
def test_a_missing_program_is_installed_only_if_allowed(monkeypatch, privileged, expected):
    installed = []
    monkeypatch.setenv("FLYQ_TEST_PRIVILEGED", privileged)
    monkeypatch.setattr(arm_tools, "install", installed.append)
    monkeypatch.setattr(arm_tools.shutil, "which", lambda program: program == arm_tools.COMPILER or installed)
    assert arm_tools.provide() == ("" if privileged else "there is no qemu-aarch64; apt-get install qemu-user")
    assert installed == expected
