"""Distinguishes public from internal names, and redirects the internal modules and names that have moved."""

from __future__ import annotations

import ast
import functools
import re
import symtable
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

_DOTTED_NAME = re.compile(r"(?<![\w./-])flyq(?:\.\w+)+")


class PublicNames:
    """The modules that `texts` name or take a name from. All their names without a leading underscore are public."""

    def __init__(self, texts: Iterable[str]) -> None:
        paths = {path for text in texts for path in _DOTTED_NAME.findall(text)}
        self._modules = {"flyq", *paths, *(path.rpartition(".")[0] for path in paths)}

    def __contains__(self, path: str) -> bool:
        module, _, name = path.rpartition(".")
        return path in self._modules or (module in self._modules and not is_private(name))

    def has_module(self, module: str) -> bool:
        """Whether the module, or a module below it, is public."""
        return any(f"{public}.".startswith(f"{module}.") for public in self._modules)

    def has_package(self, module: str) -> bool:
        """Whether the module's top-level package, such as `flyq.client`, has anything public."""
        return self.has_module(".".join(module.split(".")[:2]))


def is_private(name: str) -> bool:
    return name.startswith("_") and not name.endswith("__")


class Package:
    """The top-level names of each module. `sources` maps paths such as `flyq/sync/__init__.py` to their text."""

    def __init__(self, sources: Mapping[str, str]) -> None:
        self.modules: dict[str, set[str]] = {}
        """The names that each module defines itself."""
        self._paths: set[str] = set()
        self._definitions: dict[str, set[str]] = {}
        for file, source in sources.items():
            module = file.removesuffix(".py").removesuffix("/__init__").replace("/", ".")
            self._add(*module.rpartition(".")[::2], defined=True)
            symbols = symtable.symtable(source, file, "exec").get_symbols()
            self.modules[module] = {symbol.get_name() for symbol in symbols if symbol.is_assigned()}
            for symbol in symbols:
                if symbol.is_assigned() or symbol.is_imported():
                    self._add(module, symbol.get_name(), defined=symbol.is_assigned())

    def _add(self, module: str, name: str, *, defined: bool) -> None:
        self._paths.add(f"{module}.{name}")
        if defined:
            self._definitions.setdefault(name, set()).add(module)

    def __contains__(self, path: str) -> bool:
        return path in self._paths

    def modules_defining(self, name: str) -> set[str]:
        return self._definitions.get(name, set())


@dataclass(frozen=True)
class Moves:
    """Adapts the imports of a release's tests to today's modules."""

    released: Package
    current: Package
    public: PublicNames

    @functools.cached_property
    def modules(self) -> dict[str, str]:
        """Map each internal module that is gone to the new module that has most of its definitions, if there is one."""
        new_modules = self.current.modules.keys() - self.released.modules.keys()
        moved = {}
        for module, names in self.released.modules.items():
            if module in self.current.modules or self.public.has_module(module):
                continue
            successors = [new for new in new_modules if 2 * len(names & self.current.modules[new]) > len(names)]
            if len(successors) == 1:
                moved[module] = successors[0]
        return moved

    def find(self, module: str, name: str) -> str | None:
        """Return today's path of `name` in `module`, or None if the name is gone or its new module is ambiguous."""
        path = f"{module}.{name}"
        if path in self.current or path in self.public or path not in self.released:
            return path
        if path in self.modules:
            return self.modules[path]
        if module in self.modules and (moved := f"{self.modules[module]}.{name}") in self.current:
            return moved
        candidates, earlier = self.current.modules_defining(name), self.released.modules_defining(name)
        if module in earlier:  # the other earlier definitions are unrelated
            candidates = candidates - earlier
        if len(candidates) > 1:
            candidates = {found for found in candidates if found.split(".")[-1] == module.split(".")[-1]}
        return f"{min(candidates)}.{name}" if len(candidates) == 1 else None

    def rewrite(self, source: str) -> tuple[str, dict[str, str]]:
        """Redirect the imports of moved names and remove those of missing names. Line numbers do not change.

        Only the tests that use a missing name then fail, with `NameError`. Also return the path of each such name.
        """
        lines, missing = source.split("\n"), {}
        for node in ast.walk(ast.parse(source)):
            if not (isinstance(node, ast.ImportFrom) and (node.module or "").startswith("flyq.")):
                continue
            paths = {alias: self.find(node.module, alias.name) for alias in node.names}
            if all(path == f"{node.module}.{alias.name}" for alias, path in paths.items()):
                continue
            imports = [_import_of(path, alias.asname or alias.name) for alias, path in paths.items() if path]
            for alias in (alias for alias, path in paths.items() if not path):
                missing[alias.asname or alias.name] = f"{node.module}.{alias.name}"
            statement = lines[node.lineno - 1][: node.col_offset] + ("; ".join(imports) or "pass")
            lines[node.lineno - 1 : node.end_lineno] = [statement] + [""] * (node.end_lineno - node.lineno)
        return _DOTTED_NAME.sub(self._moved_path, "\n".join(lines)), missing

    def _moved_path(self, match: re.Match[str]) -> str:
        """Redirect a moved module's other mentions: `import` statements, patch targets and programs in strings."""
        parts = match[0].split(".")
        for length in range(2, len(parts) + 1):
            if moved := self.modules.get(".".join(parts[:length])):
                return ".".join([moved, *parts[length:]])
        return match[0]


def _import_of(path: str, local_name: str) -> str:
    module, _, name = path.rpartition(".")
    return f"from {module} import {name}" + (f" as {local_name}" if local_name != name else "")
