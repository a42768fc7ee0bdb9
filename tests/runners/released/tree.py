"""Builds a source tree with a release's tests and manual, and today's product."""

from __future__ import annotations

import io
import json
import shutil
import subprocess
import tarfile
from collections.abc import Iterator
from pathlib import Path

from tests.runners.released.internals import Moves, Package, PublicNames

CURRENT = ("flyq", "deploy", "tools", "pyproject.toml", "tests/runners/released")
"""Taken from the working tree. The release's `flyq` is never written, so no process can import it."""
PYTEST_CONFIG = "released.toml"
MISSING_NAMES = "missing-names.json"
"""For each test module, the internal names that it can no longer import."""
_NAME_LISTS = ("tests/compat/public_api.txt", "tests/compat/public_types.txt")
_BUILT_FROM_INTERNALS = (
    "tests/support/brokers/contexts.py",
    "tests/support/brokers/delayed_writes.py",
    "tests/support/clients/plain_runner.py",
)
"""Helpers that tests of public interfaces use. Today's copies replace the release's, so that those tests still run."""


def build(checkout: Path, commit: str, tree: Path) -> None:
    """Fill `tree`.

    Raises:
        CalledProcessError: Git cannot read the commit.
    """
    archive = subprocess.run(["git", "-C", checkout, "archive", commit], capture_output=True, check=True).stdout
    with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        files = {member.name: (tar.extractfile(member).read(), member.mode) for member in tar if member.isfile()}
    for name, (data, mode) in files.items():
        if not any(Path(name).is_relative_to(current) for current in CURRENT):
            (tree / name).parent.mkdir(parents=True, exist_ok=True)
            (tree / name).write_bytes(data)
            (tree / name).chmod(mode)
    (tree / PYTEST_CONFIG).write_bytes(files["pyproject.toml"][0])
    for name in (*CURRENT, *_NAME_LISTS):
        (tree / name).parent.mkdir(parents=True, exist_ok=True)
        (shutil.copytree if (checkout / name).is_dir() else shutil.copy)(checkout / name, tree / name)
    _follow_moves(tree, {name: data.decode() for name, (data, _) in files.items() if _is_product_module(name)})
    for name in _BUILT_FROM_INTERNALS:  # afterwards, so that they are not adapted themselves
        shutil.copy(checkout / name, tree / name)


def public_names(tree: Path) -> PublicNames:
    """Return the names that `tests/compat` pins or the release's manual mentions."""
    return PublicNames(path.read_text() for path in (*(tree / name for name in _NAME_LISTS), *_manual(tree)))


def _manual(tree: Path) -> Iterator[Path]:
    yield tree / "README.md"
    yield from (page for page in tree.glob("docs/**/*.md") if not page.is_relative_to(tree / "docs/internals"))


def _is_product_module(name: str) -> bool:
    return name.startswith("flyq/") and name.endswith(".py")


def _follow_moves(tree: Path, released: dict[str, str]) -> None:
    current = {str(path.relative_to(tree)): path.read_text() for path in tree.glob("flyq/**/*.py")}
    moves, missing = Moves(Package(released), Package(current), public_names(tree)), {}
    for path in (*tree.glob("tests/**/*.py"), *tree.glob("bench/**/*.py")):
        source, missing[str(path.relative_to(tree))] = moves.rewrite(path.read_text())
        path.write_text(source)
    (tree / MISSING_NAMES).write_text(json.dumps(missing))
