"""The modules of `flyq`, parsed once for all tests."""

import ast
import functools
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).parents[2]


class Module(NamedTuple):
    text: str
    tree: ast.Module


@functools.cache
def modules() -> dict[str, Module]:
    """Return the modules by their path in the repository."""
    texts = {str(path.relative_to(ROOT)): path.read_text() for path in sorted((ROOT / "flyq").rglob("*.py"))}
    assert texts
    return {name: Module(text, ast.parse(text)) for name, text in texts.items()}
