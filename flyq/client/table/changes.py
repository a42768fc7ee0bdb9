"""The changes of a table that an iterator has not returned yet. No I/O."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator
from typing import Any, Generic

from flyq.client.table.entries import DELETED
from flyq.client.table.lookups import Undecodable
from flyq.records.type_variables import K, V

_MAX_UNMERGED = 10_000


class TableChange(Generic[K, V]):
    """A change that `Table.changes` yields.

    Attributes:
        key: The key that was written or deleted.
        is_deleted: Whether the key was deleted.
    """

    __slots__ = ("_value", "is_deleted", "key")

    def __init__(self, key: K, value: Any) -> None:
        self.key, self._value = key, value
        self.is_deleted: bool = value is DELETED

    @property
    def value(self) -> V | None:
        """The new value, or None after a deletion. Raises `UndecodableRecord` if it cannot be decoded."""
        if type(self._value) is Undecodable:
            raise self._value.error()
        return None if self.is_deleted else self._value

    def __repr__(self) -> str:
        value = "deleted" if self.is_deleted else "undecodable" if type(self._value) is Undecodable else None
        return f"TableChange({self.key!r}, {value or repr(self._value)})"


class Backlog:
    """Holds (key, value) pairs. If they pile up, only the last one of each key is kept.

    Only the event loop uses `pending`. Any thread may remove the changes that it has moved to `ready`.
    """

    def __init__(self) -> None:
        self.pending: list[tuple[Any, Any]] = []
        self.ready: deque[TableChange[Any, Any]] = deque()
        self._limit = _MAX_UNMERGED

    def add(self, changes: Iterable[tuple[Any, Any]]) -> None:
        self.pending += changes
        if len(self.pending) > self._limit:
            self.pending = list(dict(self.pending).items())
            self._limit = max(_MAX_UNMERGED, 2 * len(self.pending))

    def make_ready(self) -> None:
        self.ready += [TableChange(key, value) for key, value in self.pending]
        self.pending, self._limit = [], _MAX_UNMERGED


def differences(old: dict[Any, Any], new: dict[Any, Any]) -> Iterator[tuple[Any, Any]]:
    """Yield the changes that turn `old` into `new`."""
    yield from ((key, DELETED) for key in old if key not in new)
    yield from ((key, value) for key, value in new.items() if not _is_same(old.get(key, DELETED), value))


def _is_same(old: Any, new: Any) -> bool:
    try:
        return type(old) is type(new) and bool(old == new)
    except Exception:  # as for arrays
        return False
