"""The layers of ARCHITECTURE.md, and which modules may access the operating system."""

from __future__ import annotations

import ast
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

pytestmark = pytest.mark.interpreted


ROOT = Path(__file__).parents[2]

CLOCKS = {"time", "time_ns", "monotonic", "monotonic_ns", "perf_counter", "perf_counter_ns", "clock_gettime"}
FILE_CALLS = {
    "open", "read", "write", "pread", "pwrite", "preadv", "pwritev", "readv", "writev", "fsync", "fdatasync",
    "ftruncate",
    "truncate", "rename", "replace", "unlink", "remove", "mkdir", "makedirs", "rmdir", "listdir", "scandir", "stat",
    "lstat", "fstat", "statvfs", "sync", "link", "symlink", "walk",
}  # fmt: skip
FILE_MODULES = {"shutil", "pathlib", "fcntl", "mmap", "tempfile"}

# Exceptions outside flyq/host, with the calls that each needs. The list may only shrink.
ALLOWED = {
    "flyq/cli/demo/files.py": {"os.walk", "pathlib"},  # reads the standard library as any user's program would
    "flyq/cli/common/input.py": {"open"},  # --input-file and standard input
}


def imports_of(tree: ast.Module) -> Iterator[str]:
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module:
            yield from (f"{node.module}.{alias.name}" for alias in node.names)


def touches(tree: ast.Module) -> set[str]:
    """Names of file calls, file modules and clock calls that a module uses."""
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


@pytest.mark.slow
def test_only_host_accesses_files_and_clocks(modules) -> None:
    violations = {
        name: extra
        for name, module in modules.items()
        if not name.startswith("flyq/host/") and (extra := touches(module.tree) - ALLOWED.get(name, set()))
    }
    assert not violations, "use flyq/host for these calls"


def test_the_check_sees_what_it_is_for() -> None:
    assert touches(
        ast.parse("import os\nos.fsync(1)\nopen('x')\nimport time\ntime.monotonic()\nfrom time import time_ns")
    ) == {
        "os.fsync",
        "open",
        "time.monotonic",
        "time.time_ns",
    }
    assert touches(ast.parse("import shutil\nfrom pathlib import Path")) == {"shutil", "pathlib"}
    assert touches(ast.parse("import os\nos.environ['x']\nos.path.join('a')")) == set()


@pytest.mark.slow
def test_the_exceptions_are_used(modules) -> None:
    for name, allowed in ALLOWED.items():
        assert name in modules, f"remove {name} from ALLOWED"
        assert touches(modules[name].tree) >= allowed, f"shorten the entry of {name}"


@pytest.mark.slow
def test_only_one_module_imports_pysyncobj(modules) -> None:
    users = [name for name, m in modules.items() if any(n.split(".")[0] == "pysyncobj" for n in imports_of(m.tree))]
    assert len(users) <= 1, users


@pytest.mark.slow
def test_broken_imports_are_found(modules, tmp_path: Path) -> None:
    """The contracts are not vacuous: a module that breaks one is reported."""
    package = tmp_path / "flyq"
    for name in modules:
        empty = tmp_path / name
        empty.parent.mkdir(parents=True, exist_ok=True)
        empty.touch()
    (package / "model" / "bad.py").write_text("import flyq.storage\n")
    (package / "client/admin/backups.py").write_text("import flyq.backup.info\n")  # an exception must be in use
    (tmp_path / "pyproject.toml").write_text((ROOT / "pyproject.toml").read_text())
    lint = Path(sys.executable).parent / "lint-imports"
    run = subprocess.run([lint, "--no-cache"], cwd=tmp_path, capture_output=True, text=True, check=False, timeout=300)
    assert run.returncode != 0
    assert "flyq.model.bad -> flyq.storage" in run.stdout


@pytest.mark.slow
def test_a_single_broker_loads_no_certificates() -> None:
    """These libraries are imported on first use, to save memory: cryptography alone takes 8 MiB."""
    libraries = {"cryptography", "jwt", "prometheus_client", "pysyncobj"}
    code = f"import flyq.app.broker, sys; print({libraries} & sys.modules.keys())"
    done = subprocess.run(
        [sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, check=True, timeout=60
    )
    assert done.stdout == "set()\n"


def test_services_do_not_reach_past_a_partition_into_its_log() -> None:
    """mypy rejects this on a `ServedPartition`, but not where a service has narrowed it to `Partition`."""
    found = [
        f"{path.relative_to(ROOT)}:{node.lineno}"
        for path in (ROOT / "flyq/broker/services").rglob("*.py")
        if ".log" in (source := path.read_text())
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Attribute) and node.attr == "log" and ast.unparse(node.value) != "_log"
    ]
    assert not found
