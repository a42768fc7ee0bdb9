"""The public API is exported, typed and documented."""

from __future__ import annotations

import inspect
import pkgutil
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, get_args

import pytest

import flyq
from flyq import testing
from flyq.client.api import Acks
from flyq.client.settings import ACKS
from flyq.model import errors

pytestmark = pytest.mark.interpreted


ROOT = Path(__file__).parents[2]
PUBLIC_NAMES = [
    *(f"flyq.{name}" for name in flyq.__all__ if name not in ("FlyqError", "sync", "__version__")),
    *(f"flyq.sync.{name}" for name in flyq.sync.__all__),
    *(f"flyq.codecs.{name}" for name in flyq.codecs.__all__),
    "flyq.GroupConsumer.subscribe",
]

# With --strict, an ignore comment that suppresses nothing is an error.


def python(*arguments: str) -> str:
    result = subprocess.run([sys.executable, *arguments], cwd=ROOT, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def test_the_acks_type_lists_the_accepted_values() -> None:
    assert set(get_args(Acks)) == set(ACKS)


def test_importing_the_package_does_not_import_the_client() -> None:
    modules = python("-c", "import flyq, sys; print(*sys.modules)").split()
    assert {name for name in modules if name.startswith("flyq.")} == {"flyq._build", "flyq.version"}
    assert "asyncio" not in modules


def test_every_error_is_exported() -> None:
    for name, cls in inspect.getmembers(errors, inspect.isclass):
        if issubclass(cls, Exception):
            assert getattr(flyq.errors, name) is cls


def test_the_reference_has_every_public_name() -> None:
    text = "".join(page.read_text() for page in (ROOT / "docs/reference/python-api").glob("*.md"))
    listed = set(re.findall(r"^\.\. auto\w+:: ([\w.]+)", text, re.MULTILINE))
    expected = {*PUBLIC_NAMES, "flyq.errors", "flyq.errors.FlyqError"}
    expected |= {f"{module.__name__}.{name}" for module in (flyq.plugins, testing) for name in module.__all__}
    assert expected - listed == {"flyq.GroupConsumer.subscribe"}  # a member of a listed class


def test_every_error_has_a_docstring() -> None:
    """The reference omits a class without one."""
    classes = inspect.getmembers(flyq.errors, inspect.isclass)
    assert [name for name, cls in classes if issubclass(cls, Exception) and not cls.__doc__] == []


def members(cls: type) -> dict[str, Any]:
    """Return the public methods and properties of a class. `Admin` inherits all of its own."""
    return {
        name: member
        for base in (cls.__mro__ if cls is flyq.Admin else [cls])
        for name, member in vars(base).items()
        if not name.startswith("_") and (inspect.isfunction(member) or isinstance(member, property))
    }


def omissions(member: Any) -> Iterator[str]:
    """Yield what a docstring lacks. A summary that starts with "Return" can replace the Returns section."""
    doc = inspect.getdoc(member) or ""
    if not doc:
        yield "docstring"
    if not inspect.isfunction(member):
        return
    sections = dict(re.findall(r"^(\w+):\n((?:    .*\n?)+)", doc, re.MULTILINE))
    signature = inspect.signature(member)
    if set(re.findall(r"^    \**(\w+):", sections.get("Args", ""), re.MULTILINE)) != {*signature.parameters} - {"self"}:
        yield "Args"
    has_result = signature.return_annotation not in ("None", "Any")  # listener callbacks return Any
    if has_result and not (doc.startswith("Return") or {"Returns", "Yields"} & {*sections}):
        yield "Returns"
    for error in re.findall(r"^ +raise ([A-Z]\w+)", inspect.getsource(member), re.MULTILINE):
        if error not in sections.get("Raises", ""):
            yield f"Raises {error}"


def test_public_docstrings_are_complete() -> None:
    public = {}
    for path in PUBLIC_NAMES:
        target = pkgutil.resolve_name(path)
        if get_args(target):  # a type alias, whose docstring is only in the source
            continue
        public[path] = target
        if inspect.isclass(target):
            public |= {f"{path}.{name}": member for name, member in members(target).items()}
    assert [f"{path}: {omission}" for path, member in public.items() for omission in omissions(member)] == []


def test_the_parts_of_admin_have_no_name_in_common() -> None:
    names = [name for base in flyq.Admin.__mro__ for name in vars(base) if not name.startswith("__")]
    assert len(names) == len(set(names))


def test_omissions_are_detected() -> None:
    def parse(text: str) -> int:
        """Parse a number."""
        raise ValueError(text)

    assert list(omissions(parse)) == ["Args", "Returns", "Raises ValueError"]
