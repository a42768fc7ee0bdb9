"""The layers of ARCHITECTURE.md, and which modules may access the operating system."""

from __future__ import annotations

import ast
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
MODULES = sorted((ROOT / "flyq").rglob("*.py"))

CLOCKS = {"time", "time_ns", "monotonic", "monotonic_ns", "perf_counter", "perf_counter_ns", "clock_gettime"}
FILE_CALLS = {
    "open", "read", "write", "pread", "pwrite", "preadv", "pwritev", "readv", "writev", "fsync", "fdatasync",
    "ftruncate",
    "truncate", "rename", "replace", "unlink", "remove", "mkdir", "makedirs", "rmdir", "listdir", "scandir", "stat",
    "lstat", "fstat", "statvfs", "sync", "link", "symlink", "walk",
}  # fmt: skip
FILE_MODULES = {"shutil", "pathlib", "fcntl", "mmap", "tempfile"}

# Modules outside flyq/host that may: the file and what it needs. The list may only shrink.
ALLOWED = {
    "flyq/cli/demo/files.py": {"os.walk", "pathlib"},  # reads the standard library as any user's program would
    "flyq/cli/common/input.py": {"open"},  # --input-file and standard input
}


def test_import_contracts() -> None:
    lint = Path(sys.executable).parent / "lint-imports"
    run = subprocess.run([lint, "--no-cache"], cwd=ROOT, capture_output=True, text=True, check=False, timeout=300)
    assert run.returncode == 0, run.stdout + run.stderr
    assert "0 broken" in run.stdout


def imports_of(tree: ast.Module) -> Iterator[str]:
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module:
            yield from (f"{node.module}.{alias.name}" for alias in node.names)


def touches(source: str) -> set[str]:
    """Names of file calls, file modules and clock calls that a module uses."""
    tree = ast.parse(source)
    found = {name.split(".")[0] for name in imports_of(tree)} & FILE_MODULES
    for node in ast.walk(tree):
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id == "open":
            found.add("open")
        if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name):
            if node.value.id == "os" and node.attr in FILE_CALLS:
                found.add(f"os.{node.attr}")
            if node.value.id == "time" and node.attr in CLOCKS:
                found.add(f"time.{node.attr}")
    found |= {name for name in imports_of(tree) if name in {f"time.{call}" for call in CLOCKS}}
    return found


@pytest.mark.parametrize(
    "module", [m for m in MODULES if "host" not in m.parts], ids=lambda m: str(m.relative_to(ROOT))
)
def test_only_host_touches_files_and_clocks(module: Path) -> None:
    extra = touches(module.read_text()) - ALLOWED.get(str(module.relative_to(ROOT)), set())
    assert not extra, f"{module} uses {sorted(extra)}; ask flyq/host for it"


def test_the_check_sees_what_it_is_for() -> None:
    assert touches("import os\nos.fsync(1)\nopen('x')\nimport time\ntime.monotonic()\nfrom time import time_ns") == {
        "os.fsync",
        "open",
        "time.monotonic",
        "time.time_ns",
    }
    assert touches("import shutil\nfrom pathlib import Path") == {"shutil", "pathlib"}
    assert touches("import os\nos.environ['x']\nos.path.join('a')") == set()


def test_the_exceptions_are_used() -> None:
    for name, allowed in ALLOWED.items():
        module = ROOT / name
        assert module.exists(), f"{name} has gone: take it off the list"
        assert touches(module.read_text()) >= allowed, f"{name} needs less now: shorten its entry"


def test_only_one_module_imports_pysyncobj() -> None:
    users = [m for m in MODULES if any(n.split(".")[0] == "pysyncobj" for n in imports_of(ast.parse(m.read_text())))]
    assert len(users) <= 1, users


def test_broken_imports_are_found(tmp_path: Path) -> None:
    """The contracts are not vacuous: a module that breaks one is reported."""
    package = tmp_path / "flyq"
    for module in MODULES:
        empty = tmp_path / module.relative_to(ROOT)
        empty.parent.mkdir(parents=True, exist_ok=True)
        empty.touch()
    (package / "model" / "bad.py").write_text("import flyq.storage\n")
    (tmp_path / "pyproject.toml").write_text((ROOT / "pyproject.toml").read_text())
    lint = Path(sys.executable).parent / "lint-imports"
    run = subprocess.run([lint, "--no-cache"], cwd=tmp_path, capture_output=True, text=True, check=False, timeout=300)
    assert run.returncode != 0
    assert "flyq.model.bad -> flyq.storage" in run.stdout


def test_a_single_broker_loads_no_certificates() -> None:
    """The library takes 8 MiB; metrics take theirs when somebody first asks for them."""
    code = "import flyq.app.broker, sys; print({'cryptography', 'prometheus_client', 'pysyncobj'} & sys.modules.keys())"
    done = subprocess.run(
        [sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, check=True, timeout=60
    )
    assert done.stdout == "set()\n"
