"""Child processes find FlyQ, and nothing in the working directory."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

import flyq
from flyq.host.children.interpreter import original_arguments
from flyq.host.children.pattern_worker import PatternProcess


@pytest.mark.parametrize("python_path", ["", os.pathsep + "/nonexistent"])
def test_helper_does_not_import_from_the_working_directory(tmp_path, monkeypatch, python_path) -> None:
    (tmp_path / "signal.py").write_text("open('imported', 'w').close()")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", python_path)
    process = PatternProcess()
    try:
        assert process.match("a", None, ["a"]).matched == [0]
    finally:
        process.end()
    assert not (tmp_path / "imported").exists()


def test_child_runs_the_same_uninstalled_package(tmp_path) -> None:
    (tmp_path / "flyq").symlink_to(Path(flyq.__file__).parent)
    (tmp_path / "main.py").write_text(
        "import subprocess, sys\n"
        "from flyq.host.children.interpreter import module_environment\n"
        "subprocess.run([sys.executable, '-P', '-c', 'import flyq; print(flyq.__file__)'], env=module_environment())"
    )
    printed = subprocess.check_output([sys.executable, str(tmp_path / "main.py")], text=True, timeout=60)
    assert Path(printed.strip()).parent == tmp_path.resolve() / "flyq"


SHOW = """
import subprocess, sys
from flyq.host.children.interpreter import program_command

print(sys.flags, sorted(set(sys.warnoptions)), sys._xoptions, sys.stdout.write_through, __file__, flush=True)
if sys.argv[1:]:
    subprocess.run(program_command())
"""


@pytest.mark.slow
@pytest.mark.parametrize("arguments", ["-uOO -bb -Wd -X utf8 -Xint_max_str_digits=700 show.py", "-EBsm show"])
def test_a_program_runs_again_with_its_options(tmp_path, arguments) -> None:
    (tmp_path / "show.py").write_text(SHOW)
    first, second = subprocess.check_output([sys.executable, *arguments.split(), "again"], cwd=tmp_path).splitlines()
    assert first == second


@pytest.mark.parametrize(
    ("start", "module"),
    [
        ("-X utf8 app/manage.py", None),
        ("-m coverage run app/manage.py", None),
        ("-W error -m app.manage", "app.manage"),
        ("-Bmapp", "app.__main__"),
    ],
)
def test_the_original_arguments(monkeypatch, start, module) -> None:
    spec = module and SimpleNamespace(name=module)
    monkeypatch.setitem(sys.modules, "__main__", SimpleNamespace(__spec__=spec))
    monkeypatch.setattr(sys, "orig_argv", ["python", *start.split(), "--env", "app", "work"])
    monkeypatch.setattr(sys, "argv", ["/srv/app/manage.py", "work"])
    assert original_arguments() == ["--env", "app", "work"]
