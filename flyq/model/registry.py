"""Registries of named strategies (index, retention, partitioner, validator).

A plugin is an entry point in the group `flyq.<kind>`. Built-in names cannot be replaced.
"""

from __future__ import annotations

from typing import Any, Generic, TypeVar

from flyq.model.errors import InvalidConfig
from flyq.model.nearest import did_you_mean

T = TypeVar("T")


def entry_points(*, group: str) -> Any:
    """Return the entry points in `group`. The import is deferred because it takes 40 ms and is rarely needed."""
    from importlib.metadata import entry_points as find

    return find(group=group)


class Registry(Generic[T]):
    """The strategies of one kind, by name. Built-in strategies take precedence over entry points."""

    def __init__(self, kind: str) -> None:
        self.kind = kind
        self._known: dict[str, T] = {}
        self._scanned = False

    def register(self, name: str, strategy: T) -> T:
        """Add a built-in strategy. Raises `ValueError` if the name is already registered."""
        if name in self._known:
            raise ValueError(f"{self.kind} {name!r} is already registered")
        self._known[name] = strategy
        return strategy

    def get(self, name: str) -> T:
        """Return a strategy, or raise `InvalidConfig` with a suggestion of the closest name."""
        if name not in self._known:
            self._scan()
        try:
            return self._known[name]
        except KeyError:
            raise InvalidConfig(f"there is no {self.kind} {name!r}{did_you_mean(name, self._known)}") from None

    def names(self) -> list[str]:
        """Return all names, including those of plugins."""
        self._scan()
        return sorted(self._known)

    def _scan(self) -> None:
        """Load the entry points once. This takes milliseconds, so `get` does it only for an unknown name."""
        if self._scanned:
            return
        self._scanned = True
        for point in entry_points(group=f"flyq.{self.kind}"):
            if point.name not in self._known:
                self._known[point.name] = point.load()
