"""Fixtures of the architecture tests."""

import ast
import gc
from pathlib import Path
from typing import NamedTuple

import pytest

ROOT = Path(__file__).parents[2]


class Module(NamedTuple):
    text: str
    tree: ast.Module


@pytest.fixture(scope="session")
def modules() -> dict[str, Module]:
    """The modules of `flyq`, by their path in the repository."""
    texts = {str(path.relative_to(ROOT)): path.read_text() for path in sorted((ROOT / "flyq").rglob("*.py"))}
    assert texts
    parsed = {}
    for name, text in texts.items():
        parsed[name] = Module(text, ast.parse(text))
        gc.freeze()  # Scanning the trees repeatedly would take longer than parsing them.
    return parsed
