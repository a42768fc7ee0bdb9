"""Function length, module docstrings and leftover markers in the source."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
MODULES = sorted((ROOT / "flyq").rglob("*.py"))
FUNCTION_LINES = 60


def name_of(module: Path) -> str:
    return str(module.relative_to(ROOT))


def functions(tree: ast.AST) -> Iterator[tuple[str, int]]:
    """(name, lines from the signature to the end, without decorators and docstring) of every function."""
    for node in ast.walk(tree):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            assert node.end_lineno is not None
            docstring = node.body[0].end_lineno - node.body[0].lineno + 1 if ast.get_docstring(node) else 0
            yield node.name, node.end_lineno - node.lineno + 1 - docstring


@pytest.mark.parametrize("module", MODULES, ids=name_of)
def test_functions_fit_a_screen(module: Path) -> None:
    for function, lines in functions(ast.parse(module.read_text())):
        assert lines <= FUNCTION_LINES, f"{name_of(module)}: {function} has {lines} lines"


@pytest.mark.parametrize("module", MODULES, ids=name_of)
def test_every_module_says_what_it_is(module: Path) -> None:
    assert ast.get_docstring(ast.parse(module.read_text())), f"{name_of(module)} has no docstring"


LEFT_OVER = re.compile(r"\b(TODO|FIXME|XXX|HACK)\b|NotImplementedError|#\s*type:\s*ignore(?!\[)|#\s*noqa(?!:)")


@pytest.mark.parametrize("module", MODULES, ids=name_of)
def test_nothing_is_left_for_later(module: Path) -> None:
    assert not LEFT_OVER.search(module.read_text()), f"{name_of(module)} leaves something undone"


def test_the_function_counter_counts() -> None:
    assert list(functions(ast.parse("@a\n@b\ndef f():\n    '''a\n    b'''\n    pass\n    pass\n"))) == [("f", 3)]
