"""Decide which test files a set of changed files can reach. docs/internals/test-suite.md lists the rules."""

import functools
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from fnmatch import fnmatch
from pathlib import Path, PurePosixPath

from tests.runners.selection.outline import Outline, outline
from tests.runners.selection.recorder import OPENED_SUFFIXES, slot

_CHECKOUT = Path(__file__).resolve().parents[3]
ALWAYS = "tests/architecture/"
_NOT_RECORDED = ("tests/runners/selection/*", "tests/support/plugins/*")
"""They run around every test, and pytest imports some of them itself."""


@dataclass
class Reach:
    """A test file is reached if it used one of the `slots`, or if its path starts with one of the `prefixes`."""

    slots: set[int] = field(default_factory=set)
    prefixes: set[str] = field(default_factory=set)

    def includes(self, test_file: str, used_slots: frozenset[int]) -> bool:
        return test_file.startswith(tuple(self.prefixes)) or not self.slots.isdisjoint(used_slots)


def reach_of(old_texts: Mapping[str, str], sources: Mapping[str, str]) -> Reach:
    """Return the reach of a change.

    Args:
        old_texts: The earlier text of each changed file, by path. Only that of Python files is used.
        sources: The current text of every Python file.
    """
    search = _Search(sources)
    for path, old_text in old_texts.items():
        search.reach.prefixes.add(ALWAYS)
        search.reach.slots.add(slot(path))
        if not path.endswith(OPENED_SUFFIXES) or any(fnmatch(path, pattern) for pattern in _NOT_RECORDED):
            return Reach(prefixes={""})
        if path.endswith(".py"):
            if (_CHECKOUT / path).with_suffix(".pxd").exists():  # calls of compiled code are not recorded
                return Reach(prefixes={""})
            try:
                search.compare(path, outline(old_text), outline(sources.get(path, "")))
            except (SyntaxError, ValueError):
                return Reach(prefixes={""})
    return search.reach


def tests_that_use(path: str) -> str | None:
    """Return the prefix of the test files that a file is part of, if pytest imports it."""
    name = PurePosixPath(path).name
    if not path.startswith("tests/"):
        return None
    if name == "conftest.py":
        return path.removesuffix(name)
    return path if name.startswith("test_") else None


class _Search:
    def __init__(self, sources: Mapping[str, str]) -> None:
        self.reach = Reach()
        self._sources = sources
        self._pending: list[tuple[str, str]] = []
        self._followed: set[tuple[str, str]] = set()

    def compare(self, path: str, old: Outline, new: Outline) -> None:
        if prefix := tests_that_use(path):
            self.reach.prefixes.add(prefix)
            return
        # A new method can override an inherited one, or be called by a library.
        extended_classes = {name.rpartition(".")[0] for name in new.functions.keys() - old.functions.keys()} - {""}
        for name, function in old.functions.items():
            if function != new.functions.get(name) or name.rpartition(".")[0] in extended_classes:
                self.reach.slots.add(slot(path, name))
        for statement in set(old.statements) ^ set(new.statements):
            # A statement that defines nothing can change anything in its module.
            names = statement.defines or {name for part in old.statements for name in part.defines}
            self._pending += [(path, name) for name in names]
        while self._pending:
            if (changed := self._pending.pop()) not in self._followed:
                self._followed.add(changed)
                self._add_readers(*changed)
                self._add_importers(*changed)

    def _add_readers(self, path: str, name: str) -> None:
        if prefix := tests_that_use(path):
            self.reach.prefixes.add(prefix)
            return
        module = outline(self._sources.get(path, ""))
        for function, part in module.functions.items():
            if name in part.reads or function.partition(".")[0] == name:
                self.reach.slots.add(slot(path, function))
        for statement in module.statements:
            if name in statement.reads:
                self._pending += [(path, defined) for defined in statement.defines]

    def _add_importers(self, path: str, name: str) -> None:
        module = path.removesuffix(".py").removesuffix("/__init__").replace("/", ".")
        words = {name, module.rpartition(".")[2]}
        for importer, source in self._sources.items():
            if name not in source or not words <= _words(source):  # parsing every file would take seconds
                continue
            for origin, local_name in outline(source).imports:
                if origin == f"{module}.{name}":
                    self._pending.append((importer, local_name))
                elif origin == module:
                    self._pending.append((importer, f"{local_name}.{name}"))


@functools.cache
def _words(source: str) -> frozenset[str]:
    return frozenset(re.findall(r"\w+", source))
