"""Chooses the branch of an Avro union for a value. fastavro would take the first one that the value fits."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from decimal import Decimal
from functools import cache
from typing import Any

from flyq.schema.payloads.avro_logical import TEXT_CLASSES, logical_type
from flyq.schema.payloads.avro_types import RECORDS, all_names, branch_name
from flyq.schema.values import BAD_VALUE, Form, Mismatch, NamedDict, NamedText, name_key

Check = Callable[[Any], Any]
"""Returns what fastavro writes for a value, or raises one of `BAD_VALUE`."""

_PYTHON_ORDER = ("null", "boolean", "int", "long", "double", "float", "enum", "string", "bytes", "fixed")
_TEXT_FIRST = ("null", "boolean", "string", "int", "long", "double", "float", "enum", "bytes", "fixed")
_NAMED = (NamedDict, NamedText)
_TYPE_KEY = "-type"
"""fastavro's way to name a record's branch."""


class Union:
    """The branches of a union.

    `probes` check a value against each of them, but not within a further union, which keeps the cost linear.
    """

    def __init__(self, branches: list[dict[str, Any]], probes: list[Check], form: Form) -> None:
        self.names = [branch_name(branch) for branch in branches]
        self._probes, self._form = probes, form
        self._by_name = {name: number for number, name in reversed(list(enumerate(self.names)))}
        self._keys = [{name_key(name) for name in all_names(branch)} for branch in branches]
        self._kinds = [branch["type"] for branch in branches]
        self._records = [number for number, kind in enumerate(self._kinds) if kind in RECORDS]
        self._by_fields: dict[frozenset[str], list[int]] = {}
        for number in self._records:
            fields = frozenset(field["name"] for field in branches[number]["fields"])
            self._by_fields.setdefault(fields, []).append(number)
        self._others = _by_preference(branches, form)
        self._logical_first = sorted(self._others, key=lambda number: logical_type(branches[number]) is None)
        self._has_sole_record = cache(self._is_sole_record)
        self._by_class = self._plain_branches(branches)
        self._has_named_scalars = sum(kind in ("enum", "fixed") for kind in self._kinds) > 1

    def _plain_branches(self, branches: list[dict[str, Any]]) -> dict[type, int]:
        """Return the branches that take every value of a class, and that no other precedes for it."""
        plain = {self._kinds[number]: number for number in self._others if logical_type(branches[number]) is None}
        kinds: dict[type, str] = {type(None): "null", bool: "boolean"}
        if self._form is not Form.PYTHON or "enum" not in plain:
            kinds[str] = "string"
        return {kind: plain[name] for kind, name in kinds.items() if name in plain}

    def _is_sole_record(self, fields: frozenset[str]) -> bool:
        """Whether only the record with exactly these fields can take a dict that has them."""
        wider = (numbers for other, numbers in self._by_fields.items() if fields <= other)
        return "map" not in self._kinds and sum(map(len, wider)) == 1

    def choose(self, value: Any) -> tuple[int, Any]:
        """Return the number of the branch, and the value without that branch's name. Raises `Mismatch`."""
        if (number := self._by_class.get(type(value))) is not None:
            return number, value
        if isinstance(value, _NAMED):
            if (number := self._named(value)) is not None:
                return number, value
        elif self._form is Form.JSON:
            if self._is_wrapped(value):
                [(name, inner)] = value.items()
                return self._by_name[name], inner
        elif self._form is Form.PYTHON:
            if type(value) is tuple and len(value) == 2 and type(value[0]) is str and value[0] in self._by_name:
                return self._by_name[value[0]], value[1]
            if isinstance(value, dict) and _TYPE_KEY in value and value[_TYPE_KEY] in self.names:
                return self._by_name[value[_TYPE_KEY]], {key: item for key, item in value.items() if key != _TYPE_KEY}
        return (
            self._for_mapping(value) if type(value) is dict or isinstance(value, Mapping) else self._for_other(value)
        ), value

    def for_json(self, number: int, value: Any) -> Any:
        """Return the JSON of a branch's value, within an object with the branch's name unless the value shows it."""
        return value if self._shows_branch(number, value) else {self.names[number]: value}

    def _shows_branch(self, number: int, value: Any) -> bool:
        kind = self._kinds[number]
        if kind == "map":
            return not self._records and not self._is_wrapped(value)
        if kind in RECORDS:
            return self._by_fields[frozenset(value)] == [number] and not self._is_wrapped(value)
        if kind in ("enum", "fixed") and self._has_named_scalars:
            return False
        try:  # the text of a float is parsed as a `Decimal`
            return kind == "array" or self._for_other(Decimal(repr(value)) if type(value) is float else value) == number
        except Mismatch:
            return False

    def _is_wrapped(self, value: Any) -> bool:
        return type(value) is dict and len(value) == 1 and next(iter(value)) in self._by_name

    def _named(self, value: NamedDict | NamedText) -> int | None:
        kinds = (*RECORDS, "map") if isinstance(value, dict) else ("enum",)
        if (number := self._by_name.get(value.names[0])) is not None and self._kinds[number] in kinds:
            return number
        wanted = set(map(name_key, value.names))
        found = [number for number, keys in enumerate(self._keys) if keys & wanted and self._kinds[number] in kinds]
        return found[0] if len(found) == 1 else None

    def _for_mapping(self, value: Mapping[Any, Any]) -> int:
        """Prefer a record with exactly these fields, then one with defaults for the missing ones, and then a map."""
        exact = self._by_fields.get(fields := frozenset(value), [])
        if exact and self._has_sole_record(fields):
            return exact[0]
        errors: dict[int, Exception] = {}
        maps = [self._by_name["map"]] if "map" in self._kinds else []
        for candidates in (exact, self._records, maps):
            found = [number for number in candidates if self._fits(number, value, errors)]
            if len(found) == 1:
                return found[0]
            if found:
                first, second = (self.names[number] for number in found[:2])
                example = f'{{"{first}": VALUE}}' if self._form is Form.JSON else f'("{first}", VALUE)'
                if self._form is Form.MODEL:
                    example = f'the class attribute __schema_aliases__ = ["{first}"]'
                raise Mismatch(f"the value fits both {first} and {second}; name its branch, as in {example}")
        raise self._no_branch(errors)

    def _for_other(self, value: Any) -> int:
        errors: dict[int, Exception] = {}
        is_object = self._form is not Form.JSON and isinstance(value, TEXT_CLASSES)
        for number in self._logical_first if is_object else self._others:
            if self._fits(number, value, errors):
                return number
        raise self._no_branch({number: error for number, error in errors.items() if self._kinds[number] != "null"})

    def _fits(self, number: int, value: Any, errors: dict[int, Exception]) -> bool:
        try:
            self._probes[number](value)
        except BAD_VALUE as error:
            errors[number] = error
            return False
        return True

    def _no_branch(self, errors: dict[int, Exception]) -> Mismatch:
        causes = [f"{self.names[number]} ({error})" for number, error in list(errors.items())[:3]]
        return Mismatch(f"the value fits no branch of the union: {', '.join(causes or self.names[:10])}")


def _by_preference(branches: list[dict[str, Any]], form: Form) -> list[int]:
    """Order the branches other than records and maps, so that a value gets the one that reads back as its own type."""
    order = _PYTHON_ORDER if form is Form.PYTHON else _TEXT_FIRST

    def rank(number: int) -> tuple[int, int]:
        kind = branches[number]["type"]
        if kind == "array" or logical_type(branches[number]) is not None:
            # In JSON, a decimal's number must not become a float, and a time's text is also base64.
            return (order.index("long") if form is Form.JSON else len(order)), 1
        # Of `int` and `long`, the first that fits has always been written, and equal keys need equal bytes.
        return order.index("long" if kind == "int" else kind), 0

    return sorted((n for n, branch in enumerate(branches) if branch["type"] not in (*RECORDS, "map")), key=rank)
