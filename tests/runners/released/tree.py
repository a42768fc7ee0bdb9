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
_TIME_LIMIT = "tests/support/plugins/time_limit.py"
_CONTEXTS = "tests/support/brokers/contexts.py"
_DELAYED_WRITES = "tests/support/brokers/delayed_writes.py"
_PLAIN_RUNNER = "tests/support/clients/plain_runner.py"
_LOWEST_LEVEL = "tests/support/plugins/lowest_level.py"
_COMMANDS = "tests/support/commands.py"
_MARKED_SETTINGS = """
MARKED_SETTINGS, _environment = {}, environment

def environment(**extra):
    return _environment(**MARKED_SETTINGS | extra)
"""
"""Lets `_LOWEST_LEVEL` reach the processes that a released test starts."""
_SET_UP = {
    "consumer._runner._waiters": "consumer._runner._confirmation._waiters",
    'monkeypatch.setattr(registry, "handler", handle)': "registry.handler = handle",
    '"ProduceRequest" else result\n\n        monkeypatch.setattr(services, "execute", delayed)': (
        '"ProduceRequest" else result\n'
        "        from tests.runners.released.delayed_writes import delay_writes\n"
        "        delay_writes(monkeypatch, later)"
    ),
    '"flyq.broker.lifecycle.Auditor"': '"flyq.broker.running.Auditor"',
    '"data" / AUTO_DEMOTE_FILE)': '"data" / "auto-demote")',
    "_, show: Auditor(image, audit.append, show)": "_, *rest: Auditor(image, audit.append, *rest)",
    "lambda event: None, lambda text, who: None)": "lambda event: None, lambda text, who: None, {})",
    "lambda event: None, lambda text, principal: None)": "lambda event: None, lambda text, principal: None, {})",
    "import ClusterContext, LogContext\n": (
        "import ClusterContext, LogContext; from tests.runners.released.contexts import Contexts\n"
    ),
    'ClusterContext(*common, "c", self.metadata,': "Contexts(*common[1:3], broker).cluster(self.metadata,",
    "LogContext(\n            *common,\n            NoPartitions(),": (
        "Contexts(*common[1:3], broker).logs(\n\n            NoPartitions(),"
    ),
}
"""Adapts the fixtures that build a broker from internals, whose tests are of public interfaces. Keeps line numbers."""


def build(checkout: Path, commit: str, tree: Path) -> list[str]:
    """Fill `tree`, and return the pytest options that it needs.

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
    for name in (_CONTEXTS, _DELAYED_WRITES, _LOWEST_LEVEL):  # afterwards, so that they are not adapted themselves
        shutil.copy(checkout / name, tree / "tests/runners/released")
    if _CONTEXTS in files:  # the release's copy lacks the fields that the contexts have gained since
        shutil.copy(checkout / _CONTEXTS, tree / _CONTEXTS)
    if _DELAYED_WRITES in files:  # the release's copy replaces a method whose arguments have changed
        shutil.copy(checkout / _DELAYED_WRITES, tree / _DELAYED_WRITES)
    if _PLAIN_RUNNER in files:  # the release's copy replaces runner classes that no longer exist
        shutil.copy(checkout / _PLAIN_RUNNER, tree / _PLAIN_RUNNER)
    if _COMMANDS in files and b"MARKED_SETTINGS" not in files[_COMMANDS][0]:
        (tree / _COMMANDS).write_text((tree / _COMMANDS).read_text() + _MARKED_SETTINGS)

    options = ["-c", PYTEST_CONFIG, "-p", "tests.runners.released.plugin", "-p", "tests.runners.released.lowest_level"]
    if not any(name.endswith("/time_limit.py") for name in files):
        shutil.copy(checkout / _TIME_LIMIT, tree / "tests/support")
        options += ["-p", "tests.support.time_limit"]
    return options


def public_names(tree: Path) -> PublicNames:
    """Return the names that `tests/compat` pins or the release's manual mentions."""
    return PublicNames(path.read_text() for path in (*(tree / name for name in _NAME_LISTS), *_manual(tree)))


def adapt_set_up(source: str) -> str:
    """Return a released test module whose fixtures fit today's internals."""
    for old, new in _SET_UP.items():
        source = source.replace(old, new)
    return source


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
        path.write_text(adapt_set_up(source))
    (tree / MISSING_NAMES).write_text(json.dumps(missing))
