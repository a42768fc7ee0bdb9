"""`make test-changed` on a small project, with the real plugin and real child processes."""

import re
import shutil
import subprocess
import sysconfig
import venv

import pytest

from tests.support.commands import CHECKOUT, environment

pytestmark = pytest.mark.slow

COPIED = "runners/run_parallel.py", "support/commands.py", "support/plugins/tiers.py", "support/plugins/scheduling.py"
FILES = {
    ".gitignore": ".venv\n__pycache__\n.pytest_cache\n",
    "guide.md": "one",
    "flyq/__init__.py": "",
    "flyq/_build.py": "COMPILED_CORE = False",
    "flyq/code.py": "".join(
        f"def {name}():\n    'Text.'\n    return '{name}'\n" for name in ("direct", "killed", "forked", "at_import")
    ),
    "flyq/table.py": "from flyq.code import at_import\nTABLE = at_import()",
    "tests/conftest.py": """
from tests.support.plugins import tiers
def pytest_addoption(pluginmanager): pluginmanager.register(tiers)
""",
    "tests/test_direct.py": """
from flyq import code, table
def test_one(): assert (code.direct(), code.direct.__doc__) == ("direct", "Text.")
def test_two(): assert table.TABLE
""",
    "tests/test_killed.py": """
import subprocess, sys
def test_it():
    program = "import os, flyq.code; flyq.code.killed(); os.kill(os.getpid(), 9)"
    assert subprocess.run([sys.executable, "-c", program]).returncode == -9
""",
    "tests/test_forked.py": """
import multiprocessing, flyq.code
def test_it():
    with multiprocessing.get_context("forkserver").Pool(1) as pool:
        assert pool.apply(flyq.code.forked)
""",
    "tests/test_guide.py": "TEXT = open('guide.md').read()\ndef test_it(): assert TEXT",
}
ALL = {"direct", "forked", "guide", "killed"}


class Project:
    def __init__(self, directory):
        self.root, self._map = directory / "project", directory / "map"
        shutil.copytree(CHECKOUT / "tests/runners/selection", self.root / "tests/runners/selection")
        for name, text in (FILES | {f"tests/{it}": (CHECKOUT / "tests" / it).read_text() for it in COPIED}).items():
            (self.root / name).parent.mkdir(parents=True, exist_ok=True)
            (self.root / name).write_text(text)
        venv.create(self.root / ".venv", symlinks=True)
        [packages] = self.root.glob(".venv/lib/python3.*/site-packages")
        (packages / "shared.pth").write_text(f"{self.root}\n{pytest.__path__[0]}/..\n{sysconfig.get_path('purelib')}\n")

    def run(self, *arguments):
        python = self.root / ".venv/bin/python"
        command = [python, "-m", "tests.runners.selection", "--tier=fast", "-p", "xdist", *arguments]
        variables = environment(PYTHONPATH="", FLYQ_TEST_MAP=str(self._map), PYTEST_DISABLE_PLUGIN_AUTOLOAD="1")
        return subprocess.run(command, cwd=self.root, env=variables, capture_output=True, text=True, check=False)

    def selected(self, *arguments):
        result = self.run("--list", *arguments)
        assert result.returncode == 0, result.stderr
        return set(re.findall(r"test_(\w+)\.py", result.stdout))

    def replace(self, name, old, new):
        path = self.root / name
        path.write_text(path.read_text().replace(old, new))


@pytest.fixture
def project(tmp_path):
    if not shutil.which("git"):
        pytest.skip("needs git")
    return Project(tmp_path)


def test_a_change_selects_the_files_that_used_it_in_any_process(project):
    assert project.selected() == ALL
    assert "5 passed" in project.run("-n", "2").stdout
    assert project.selected() == set()
    assert project.selected("--tier=slow") == ALL
    for function, files in {"killed": {"killed"}, "forked": {"forked"}, "at_import": ALL}.items():
        project.replace("flyq/code.py", f"'{function}'", "'changed'")
        assert project.selected() == files
        project.replace("flyq/code.py", "'changed'", f"'{function}'")
    project.replace("guide.md", "one", "two")
    assert project.selected() == {"guide"}
    assert "1 passed" in project.run("-n", "0").stdout
    assert project.selected() == set()


def test_a_file_without_tests_of_the_tier_is_not_selected(project):
    slow_test = "import pytest\npytestmark = pytest.mark.slow\ndef test_it(): pass"
    (project.root / "tests/test_slow.py").write_text(slow_test)
    assert project.selected() == ALL
    assert project.selected("--tier=slow") == ALL | {"slow"}


@pytest.mark.extended
def test_a_file_stays_selected_until_all_its_tests_have_passed(project):
    assert project.run("-n", "0").returncode == 0
    project.replace("flyq/code.py", "'direct'", "'wrong'")
    assert project.run("-n", "0", "-k", "two").returncode == 0
    assert project.selected() == {"direct"}
    assert "1 failed, 1 passed" in project.run("-n", "0").stdout
    assert project.selected() == {"direct"}
    project.replace("tests/test_guide.py", "TEXT =", "import missing; TEXT =")
    assert project.run("-n", "0").returncode == pytest.ExitCode.INTERRUPTED
    assert project.selected() == {"direct", "guide"}
