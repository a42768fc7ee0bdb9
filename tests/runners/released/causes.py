"""The rule that leaves a failed test out: it needs an internal name, because it misses, reads or patches one."""

from __future__ import annotations

import ast
import inspect
import re
import sys
import textwrap
import traceback
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from types import FrameType, ModuleType

from tests.runners.released.internals import PublicNames, is_private

_PATCHERS = ("_pytest.monkeypatch", "unittest.mock")
_PATCH_CALLS = ("setattr", "patch", "patch.object")
_PRIVATE_PATH = re.compile(r"flyq(\.\w+)*\._[^\W_]\w*")
_NAMED_TUPLE_MEMBERS = ("_asdict", "_fields", "_make", "_replace")


@dataclass(frozen=True)
class Causes:
    """`removed_imports` has, for each file below `root`, the names that `Moves.rewrite` could not find."""

    root: Path
    public: PublicNames
    removed_imports: Mapping[str, Mapping[str, str]]

    def missing_internal(self, error: BaseException) -> str | None:
        """Return the internal name that the test's own code could not find, or None if it failed in another way."""
        if isinstance(error, BaseExceptionGroup):
            names = [self.missing_internal(member) for member in error.exceptions]
            return names[0] if all(names) else None
        if error.__cause__:
            return self.missing_internal(error.__cause__)
        if isinstance(error.__context__, AssertionError):  # the test had failed before its cleanup did
            return None
        frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
        if not frames or _is_product(frames[-1].f_globals.get("__name__", "")):  # a bug in FlyQ
            return None
        return self._name(error, frames[-1])

    def _name(self, error: BaseException, frame: FrameType) -> str | None:
        if isinstance(error, NameError):
            file = frame.f_code.co_filename.removeprefix(f"{self.root}/")
            return self.removed_imports.get(file, {}).get(error.name)
        if isinstance(error, ModuleNotFoundError):
            return error.name if _is_product(error.name or "") and not self.public.has_module(error.name) else None
        if not isinstance(error, AttributeError):
            return None
        if error.name:
            return self._attribute(error.obj, error.name) or _patched_in(frame, error.name)
        if frame.f_globals.get("__name__") in _PATCHERS and {"target", "name"} <= set(frame.f_locals):
            return self._attribute(frame.f_locals["target"], frame.f_locals["name"])
        return None

    def _attribute(self, owner: object, name: str) -> str | None:
        if isinstance(owner, ModuleType):
            path = f"{owner.__name__}.{name}"
            return path if _is_product(path) and path not in self.public else None
        classes = (owner if isinstance(owner, type) else type(owner)).__mro__
        bases = [base for base in classes if _is_product(base.__module__)]
        # A public call can return an instance of any class of its package, wherever that class is defined.
        if bases and (is_private(name) or not any(self.public.has_package(base.__module__) for base in bases)):
            return f"{bases[0].__module__}.{bases[0].__qualname__}.{name}"
        return None


def bypassed_interface(test: Callable[..., object]) -> str | None:
    """Return a private name that the test's own function uses, or a part of FlyQ that it patches.

    Unlike a missing name, these can change their meaning, so the test can fail in any way. Fixtures and helpers are not
    examined: nearly every test has one that uses internals.
    """
    test = inspect.unwrap(test)
    for node in _nodes(inspect.getsource(test)):
        if name := _private_name(node, test.__globals__) or _patched_name(node, test.__globals__):
            return name
    return None


def _patched_in(frame: FrameType, attribute: str) -> str | None:
    """Return the part of FlyQ with this name that the frame's function patches, as after reading it for a wrapper."""
    try:
        source = inspect.getsource(frame)
    except OSError:
        return None
    patched = (_patched_name(node, frame.f_globals) for node in _nodes(source))
    return next((name for name in patched if name and name.endswith(f".{attribute}")), None)


def _nodes(source: str) -> Iterator[ast.AST]:
    """Yield the nodes of `source`, and of each program that it has in a string."""
    try:
        module = ast.parse(textwrap.dedent(source))
    except (SyntaxError, ValueError):  # other text
        return
    for node in ast.walk(module):
        yield node
        if _is_text(node) and "\n" in node.value:
            yield from _nodes(node.value)


def _private_name(node: ast.AST, names: Mapping[str, object]) -> str | None:
    if _is_text(node) and _PRIVATE_PATH.fullmatch(node.value):
        return node.value
    if not isinstance(node, ast.Attribute) or not is_private(node.attr) or node.attr in _NAMED_TUPLE_MEMBERS:
        return None
    module = _module_of(node.value, names)
    return ast.unparse(node) if not module or _is_product(module) else None


def _patched_name(node: ast.AST, names: Mapping[str, object]) -> str | None:
    if not (isinstance(node, ast.Call) and node.args and ast.unparse(node.func).endswith(_PATCH_CALLS)):
        return None
    if not _is_product(_module_of(node.args[0], names)):
        return None
    target = node.args[:1] if _is_text(node.args[0]) else node.args[:2]
    return ".".join(part.value if _is_text(part) else ast.unparse(part) for part in target)


def _is_text(node: ast.AST) -> bool:
    return isinstance(node, ast.Constant) and isinstance(node.value, str)


def _module_of(node: ast.expr, names: Mapping[str, object]) -> str:
    """Return the module that an expression starts from, or "" if it starts from a local variable."""
    if _is_text(node):
        return node.value
    while isinstance(node, ast.Attribute | ast.Subscript):
        node = node.value
    if not isinstance(node, ast.Name):
        return ""
    if node.id not in names:  # a program in a string has its own imports
        return node.id if node.id in sys.stdlib_module_names else ""
    value = names[node.id]
    return value.__name__ if isinstance(value, ModuleType) else getattr(value, "__module__", "")


def _is_product(path: str) -> bool:
    return path.partition(".")[0] == "flyq"
