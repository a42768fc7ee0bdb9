"""Temporary source edits of one method, to check that a test notices a broken rule, and checks of such mutants."""

from __future__ import annotations

import inspect
import re
import sys
import textwrap
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple
from unittest import mock

_STALE_CODE = (AttributeError, NameError, TypeError)
_STALE_COMMAND = re.compile(rf"nothing changed: ({'|'.join(kind.__name__ for kind in _STALE_CODE)})")
"""The metadata machine turns an exception into a reply with this text."""


class BrokenMutant(Exception):
    """A mutant no longer fits the code that it replaces, so a failure says nothing about its rule."""


def check_detection(failure: BaseException) -> None:
    """Raise `BrokenMutant` if a simulation failed in the way that stale code does, for example after a rename."""
    error: BaseException | None = failure
    while error is not None:
        if isinstance(error, _STALE_CODE) or _STALE_COMMAND.search(str(error)):
            raise BrokenMutant(f"{type(error).__name__}: {error}".partition("\n")[0]) from failure
        error = error.__cause__


class Edit(NamedTuple):
    """Replaces `old`, which must occur exactly once in the method, with `new`."""

    owner: type
    method: str
    old: str
    new: str

    @contextmanager
    def applied(self) -> Iterator[None]:
        """Create the objects under test inside the block: older ones may hold the original bound method."""
        source = inspect.getsource(vars(self.owner)[self.method])
        if source.count(self.old) != 1:
            raise LookupError(f"{self.old!r} occurs {source.count(self.old)} times in {self.method}")
        name = self.owner.__name__
        scope: dict[str, Any] = {}
        # Compiled in a class of the same name, so that private names are mangled as in the original.
        exec(f"class {name}:\n{source.replace(self.old, self.new)}", vars(sys.modules[self.owner.__module__]), scope)
        with mock.patch.object(self.owner, self.method, vars(scope[name])[self.method]):
            yield


class FunctionEdit(NamedTuple):
    """Like `Edit`, but replaces the function's code in place, which also affects modules that imported it by name."""

    function: Any
    old: str
    new: str

    @contextmanager
    def applied(self) -> Iterator[None]:
        """Raises `LookupError` unless `old` occurs exactly once."""
        original = self.function.__code__
        source = inspect.getsource(original)
        if source.count(self.old) != 1:
            raise LookupError(f"{self.old!r} occurs {source.count(self.old)} times in {original.co_qualname}")
        module = compile(textwrap.dedent(source.replace(self.old, self.new)), original.co_filename, "exec")
        self.function.__code__ = next(
            c for c in module.co_consts if inspect.iscode(c) and c.co_name == original.co_name
        )
        try:
            yield
        finally:
            self.function.__code__ = original
