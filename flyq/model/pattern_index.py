"""Finds the items whose name pattern matches a name, without reading the other items."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Generic, Protocol, TypeVar

WILDCARD = "*"


class HasPattern(Protocol):
    @property
    def pattern(self) -> str:
        """A name, `*` for all names, or the start of names if `prefix` is set."""

    @property
    def prefix(self) -> bool: ...


T = TypeVar("T", bound=HasPattern)


class PatternIndex(Generic[T]):
    """An immutable index. A search costs two dictionary lookups, and one for each length that some prefix has."""

    def __init__(self, items: Iterable[T]) -> None:
        self._by_name: dict[str, list[T]] = {}
        self._by_prefix: dict[str, list[T]] = {}
        for item in items:
            table = self._by_prefix if item.prefix else self._by_name
            table.setdefault(item.pattern, []).append(item)
        self._prefix_lengths = sorted(set(map(len, self._by_prefix)))

    def matching(self, name: str | None) -> list[T]:
        """Return the items that match `name`, in no particular order. Only the pattern `*` matches None."""
        found = list(self._by_name.get(WILDCARD, ()))
        if name is None:
            return found
        if name != WILDCARD:
            found += self._by_name.get(name, ())
        for length in self._prefix_lengths:
            if length > len(name):
                break
            found += self._by_prefix.get(name[:length], ())
        return found
