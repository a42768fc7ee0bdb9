"""`PATH=VALUE`: compares a field of a JSON key or value with typed text, by the types of its schema. No I/O."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Any

import msgspec

from flyq.model.errors import UsageError
from flyq.registry.copies import FIELDS, is_same_value
from flyq.schema import json_text

Speller = Callable[[bytes], bytes | None]
"""Writes JSON with one schema and reads it again, which rounds a `float`, for example. None means that it does not fit.

Each schema has one such function, which remembers its results.
"""

_Place = tuple[str | int, ...]
_NOT_JSON = (ValueError, RecursionError, ArithmeticError, msgspec.DecodeError)


class FieldCondition:
    """The path applies to both the key and the value, unless it begins with `key.` or `value.`. `names` says to which.

    A path passes through arrays, where any item may match. A string needs no quotes.
    """

    def __init__(self, text: str) -> None:
        """Raises `UsageError`."""
        path, equals, typed = text.partition("=")
        self._path = [name.replace("\\.", ".") for name in re.split(r"(?<!\\)\.", path.strip())]
        if not equals or not all(self._path):
            raise UsageError(f"a field is searched as PATH=VALUE, such as customer.id=7, not {text[:100]!r}")
        self.names = (self._path.pop(0),) if self._path[0] in FIELDS and self._path[1:] else FIELDS
        self._wanted: list[Any] = []
        for each in json_text.key_texts(typed.strip().encode("utf-8", "surrogateescape")):
            with suppress(*_NOT_JSON):
                self._wanted.append(json_text.decode_exactly(each))
        self._spellings: dict[tuple[Speller, type], list[Any]] = {}

    def holds_in(self, json: bytes, speller: Speller | None = None) -> bool:
        """Return whether `json` is a document with the wanted value at the path."""
        try:
            document = json_text.decode_exactly(json)
            places = list(_places(document, self._path, ()))
        except _NOT_JSON:
            return False
        for place, found in places:
            wanted = self._wanted
            if speller is not None:
                # The type tells apart the branches of a union, and an array from its items.
                if (kind := (speller, type(found))) not in self._spellings:
                    self._spellings[kind] = [*wanted, *self._spell(json, place, speller)]
                wanted = self._spellings[kind]
            with suppress(RecursionError):
                if any(is_same_value(found, each) for each in wanted):
                    return True
        return False

    def _spell(self, json: bytes, place: _Place, speller: Speller) -> Iterator[Any]:
        """Yield what a reader would find at `place` if a producer had written the typed value there."""
        for wanted in self._wanted:
            with suppress(LookupError, TypeError, *_NOT_JSON):
                document = json_text.decode_exactly(json)
                _at(document, place[:-1])[place[-1]] = wanted
                if (spelled := speller(json_text.encode(document))) is not None:
                    yield _at(json_text.decode_exactly(spelled), place)


def _places(value: Any, path: Sequence[str], place: _Place) -> Iterator[tuple[_Place, Any]]:
    if not path:
        yield place, value
    if isinstance(value, list):
        for index, item in enumerate(value):
            yield from _places(item, path, (*place, index))
    elif path and isinstance(value, dict) and path[0] in value:
        yield from _places(value[path[0]], path[1:], (*place, path[0]))


def _at(document: Any, place: _Place) -> Any:
    for step in place:
        document = document[step]
    return document
