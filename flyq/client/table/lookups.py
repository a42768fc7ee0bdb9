"""A table's lookups, which any thread may make without a lock."""

from __future__ import annotations

from collections.abc import Iterator, KeysView
from typing import Any

from flyq.host import raw
from flyq.model.errors import UndecodableRecord, UsageError

_MISSING = object()


class Undecodable:
    """Takes the place of a value that its deserializer has refused."""

    def __init__(self, error: UndecodableRecord) -> None:
        # Not the error itself, whose traceback would keep a whole batch in memory.
        self._message, self._details, self._record = error.message, error.details, error.record

    def error(self) -> UndecodableRecord:
        error = UndecodableRecord(self._message, dict(self._details))
        error.record = self._record
        return error


class Published:
    """What lookups read.

    Attributes:
        values: None until the table is loaded, and after it has stopped.
        checked_second: The `raw.second_mark()` throughout which `values` is known to be recent enough. Reading a clock
            would cost several times as much as a lookup.
    """

    def __init__(self, *, has_byte_keys: bool = False) -> None:
        self.values: dict[Any, Any] | None = None
        self.has_byte_keys = has_byte_keys
        self.checked_second: raw.i64 = -1
        self._process: raw.i64 = raw.fork_mark()

    def trust(self) -> None:
        """Skip the checks for the rest of this second."""
        self.checked_second = raw.second_mark()

    def is_inherited(self) -> raw.Flag:
        return self._process != raw.fork_mark()


class Lookups:
    """The methods of a mapping for which speed matters."""

    _published: Published

    def _checked_values(self) -> dict[Any, Any]:
        """Subclass hook: return the published values, or raise the reason why they must not be used."""
        raise UsageError("the table is not loaded")

    def _values(self) -> dict[Any, Any]:
        published: Published = self._published
        values = published.values
        if values is None or published.checked_second != raw.second_mark() or published.is_inherited():
            return self._checked_values()
        return values

    def _find(self, key: Any) -> Any:
        value = self._values().get(key, _MISSING)
        if value is _MISSING and self._published.has_byte_keys and not isinstance(key, bytes):
            raise UsageError(f"the table's keys are bytes, not {type(key).__name__}; pass a key_deserializer")
        return value

    def __getitem__(self, key: Any) -> Any:
        value = self._find(key)
        if value is _MISSING:
            raise KeyError(key)
        if type(value) is Undecodable:
            raise value.error()
        return value

    def get(self, key: Any, default: Any = None) -> Any:
        """Return the key's value, or `default` if it has none. Raises like any other lookup."""
        value = self._find(key)
        if type(value) is Undecodable:
            raise value.error()
        return default if value is _MISSING else value

    def __contains__(self, key: object) -> bool:
        return self._find(key) is not _MISSING

    def __len__(self) -> int:
        return len(self._values())

    def __iter__(self) -> Iterator[Any]:
        return iter(self.keys())

    def keys(self) -> KeysView[Any]:
        """Return the current keys. Later changes do not affect the result."""
        return self._values().copy().keys()
