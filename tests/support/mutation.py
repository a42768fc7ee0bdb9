"""Temporary source edits of one method, to check that a test notices a broken rule."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple
from unittest import mock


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
