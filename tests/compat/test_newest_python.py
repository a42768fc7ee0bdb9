"""The accelerator builds on the newest Python, and the client and a cluster pass their tests there."""

import shutil
import subprocess

import pytest

from flyq.host import ports
from tests.support import newest_python
from tests.support.commands import ROOT, environment

pytestmark = pytest.mark.slow

TESTS = [
    "tests/unit/client/consumer/test_iteration.py",
    "tests/unit/host/test_cached_reads.py",
    "tests/integration/client/test_consumer.py",
    "tests/integration/client/test_group_runs.py",
    "tests/integration/client/test_mid_batch.py",
    "tests/integration/client/test_producer.py",
    "tests/integration/client/test_transactions.py",
    "tests/integration/client/test_producer_lookups.py",
    "tests/integration/sync",
    "--deselect=tests/integration/sync/test_interruptions.py::test_connecting_and_closing",
    "--deselect=tests/integration/sync/test_interruptions.py::test_transactions",
    "tests/integration/cluster/test_kills.py",
]
LAZY_ANNOTATIONS = "tests/integration/cli/test_worker_environments.py::test_annotations_for_type_checkers_only"
MAIN = """
import sys, pytest
from flyq.host import accelerator, ports

assert accelerator.ENABLED
ports.LOWEST, ports.HIGHEST = map(int, sys.argv[1:3])
sys.exit(pytest.main(sys.argv[3:]))
"""


@pytest.mark.privileged
def test_newest_python(tmp_path, build_once):
    source, python = tmp_path / "source", newest_python.interpreter(build_once)
    shutil.copytree(ROOT, source, ignore=shutil.ignore_patterns(".*", "__pycache__", "*.so", "build"))
    shutil.rmtree(source / "flyq")
    (source / "flyq").symlink_to(next(python.parents[1].glob("lib/python*/site-packages/flyq")))
    variables = environment(PYTHONPATH="", PYTHONDONTWRITEBYTECODE="", FLYQ_NO_EXTENSIONS="")

    def run(*command):
        result = subprocess.run(list(map(str, command)), cwd=source, env=variables, capture_output=True, text=True)
        assert result.returncode == 0, result.stdout[-20_000:] + result.stderr[-5_000:]
        return result.stdout

    options = ["-m", "long or not slow", "--tb=short", f"--basetemp={tmp_path}/tests"]
    summary = run(python, "-c", MAIN, ports.LOWEST, ports.HIGHEST, *options, *TESTS).splitlines()[-1]
    assert "passed" in summary and "skipped" not in summary
    run(python, "-c", MAIN, ports.LOWEST, ports.HIGHEST, *options[2:], LAZY_ANNOTATIONS)
