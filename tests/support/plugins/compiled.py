"""A pytest plugin that refuses patches that compiled code would ignore, unless the test is marked `interpreted`."""

import functools
import inspect
import pkgutil
import re
from pathlib import Path
from unittest import mock

import pytest

import flyq
from flyq.host.compiled_modules import MODULES

PACKAGE = Path(flyq.__file__).parent


@functools.cache
def _final_names():
    """Return the names of each module's `Final` constants."""
    return {
        ".".join(path.relative_to(PACKAGE.parent).with_suffix("").parts): names
        for path in PACKAGE.rglob("*.py")
        if (names := re.findall(r"^(\w+): Final\b", path.read_text("utf-8"), re.MULTILINE))
    }


@functools.cache
def _compiled_words():
    paths = (PACKAGE.parent / f"{name.replace('.', '/')}.py" for name in MODULES)
    return {word for path in paths for word in re.findall(r"\w+", path.read_text("utf-8"))}


def pytest_collection_finish():
    """Read the source now, or `make test-changed` would count every module as used by the first test that patches."""
    _final_names()
    _compiled_words()


def is_ignored(target, name):
    """Whether compiled code may ignore a patch. It binds constants, its own functions and their methods early."""
    if not inspect.ismodule(target):
        return (target if inspect.isclass(target) or inspect.isfunction(target) else type(target)).__module__ in MODULES
    if target.__name__ not in MODULES:
        return name in _final_names().get(target.__name__, ()) and name in _compiled_words()
    value = getattr(target, name, None)
    is_final = any(name in names for names in _final_names().values())
    return is_final or (callable(value) and getattr(value, "__module__", None) in MODULES)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item):
    """Check patches on the source too, which needs no build."""
    if item.get_closest_marker("interpreted"):
        return (yield)
    get_original, set_attribute = mock._patch.get_original, pytest.MonkeyPatch.setattr

    def checked_mock(patch):
        _require_effect(patch.getter(), patch.attribute)
        return get_original(patch)

    def checked_monkeypatch(patch, target, name, *arguments, **options):
        if isinstance(target, str):
            owner, _, attribute = target.rpartition(".")
            _require_effect(pkgutil.resolve_name(owner), attribute)
        else:
            _require_effect(target, name)
        return set_attribute(patch, target, name, *arguments, **options)

    with (
        mock.patch.object(pytest.MonkeyPatch, "setattr", checked_monkeypatch),
        mock.patch.object(mock._patch, "get_original", checked_mock),
    ):
        return (yield)


def _require_effect(target, name):
    if is_ignored(target, name):
        pytest.fail(f"compiled code ignores a patch of {name} in {target!r}; mark the test interpreted")
