"""Split a module into its functions and its other statements, so that two versions can be compared."""

import ast
import functools
from collections.abc import Iterator
from typing import NamedTuple

from tests.runners.selection.recorder import functions

_FUNCTIONS = ast.FunctionDef | ast.AsyncFunctionDef


class Part(NamedTuple):
    """A function or another statement. `text` lacks comments and layout. `reads` has names such as `a` and `a.b`."""

    text: str
    defines: frozenset[str]
    reads: frozenset[str]


class Outline(NamedTuple):
    """`functions` are by qualified name. `statements` run on import. `imports` pairs origins with their local names."""

    functions: dict[str, Part]
    statements: list[Part]
    imports: list[tuple[str, str]]


@functools.cache
def outline(source: str) -> Outline:
    """Raises `SyntaxError`."""
    tree, found = ast.parse(source), {}
    imports = [pair for node in ast.walk(tree) for pair in _imports(node)]
    for name, node in functions(tree):
        # A property's getter and setter have one name.
        text, _, reads = found.get(name, Part("", frozenset(), frozenset()))
        found[name] = Part(text + ast.dump(node), frozenset(), reads | _reads(node))
    body = tree.body[ast.get_docstring(tree, clean=False) is not None :]
    return Outline(found, [part for node in body for part in _statements(node)], imports)


def _imports(node: ast.AST) -> Iterator[tuple[str, str]]:
    if isinstance(node, ast.Import | ast.ImportFrom):
        prefix = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
        for alias in node.names:
            yield prefix + alias.name, alias.asname or alias.name.rpartition(".")[2]


def _statements(node: ast.stmt) -> Iterator[Part]:
    if imports := list(_imports(node)):
        for origin, name in imports:
            yield Part(origin, frozenset([name]), frozenset())
    elif isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING" and not node.orelse:
        for child in node.body:
            yield from _statements(child)
    else:
        _remove_function_code(node)
        yield Part(ast.dump(node), _defines(node), _reads(node))


def _remove_function_code(node: ast.stmt) -> None:
    """Keep what can matter without a call: decorators, and which special methods a class has."""
    for _, function in list(functions(ast.Module([node], []))):
        function.body, function.args, function.returns = [], None, None
    if isinstance(node, ast.ClassDef):
        node.body = [it for it in node.body if not isinstance(it, _FUNCTIONS) or it.name.startswith("__")]


def _defines(node: ast.AST) -> frozenset[str]:
    if isinstance(node, ast.ClassDef | _FUNCTIONS):
        return frozenset([node.name])
    if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
        return frozenset([node.id])
    if isinstance(node, ast.comprehension):
        return frozenset()
    return frozenset(name for _, name in _imports(node)).union(*map(_defines, ast.iter_child_nodes(node)))


def _reads(node: ast.AST) -> frozenset[str]:
    names = set()
    for part in ast.walk(node):
        if isinstance(part, ast.Name):
            names.add(part.id)
        elif isinstance(part, ast.Attribute) and isinstance(owner := part.value, ast.Name | ast.Attribute):
            names.add(f"{owner.id if isinstance(owner, ast.Name) else owner.attr}.{part.attr}")
    return frozenset(names)
