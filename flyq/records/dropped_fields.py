"""Warns if pydantic leaves out a subclass's fields, because it encodes a value as its declared class.

The fields are not written instead, because some programs declare a base class to hide them.
"""

from __future__ import annotations

import dataclasses
import logging
from collections import deque
from collections.abc import Iterator, Mapping
from functools import lru_cache
from typing import Any
from weakref import WeakSet

_log = logging.getLogger("flyq.client")
_warned: WeakSet[type] = WeakSet()

_Schema = Mapping[str, Any]
_CLASSES = ("model", "dataclass")
_WITH_FIELDS = ("model-fields", "dataclass-args", "typed-dict")
_ITEMS = ("items_schema", "values_schema")
_ALTERNATIVES = ("schema", "choices", "lax_schema", "python_schema", "steps")
_COLLECTIONS = (list, tuple, set, frozenset, deque)
_subclasses = type.__subclasses__


class _Place:
    """What a pydantic core schema declares for one place in a value: classes with their fields, or a collection."""

    __slots__ = ("classes", "items", "keys")

    def __init__(self) -> None:
        self.classes: dict[type, dict[str, _Place]] = {}
        self.items: _Place | None = None
        self.keys: dict[str, _Place] = {}

    def check(self, value: Any) -> None:
        fields = self.classes.get(type(value))
        if fields is None and self.classes:
            fields = self._fields_of_base(type(value))
        if fields is not None:
            stored = getattr(value, "__dict__", {})  # reading a deprecated field as an attribute would warn
            for name, place in fields.items():
                place.check(stored[name] if name in stored else getattr(value, name, None))
        elif (items := self.items) is not None and isinstance(value, _COLLECTIONS):
            for item in value:
                if items.classes.get(type(item), True):  # skips the call for a declared class without further classes
                    items.check(item)
        elif isinstance(value, dict):
            for key, item in value.items():
                if found := self.keys.get(key, self.items):
                    found.check(item)

    def _fields_of_base(self, kind: type) -> dict[str, _Place] | None:
        for declared in kind.__mro__:
            if declared in self.classes:
                _warn(kind, declared)
                return self.classes[declared]
        return None


class _Reader:
    """Reads the places from a core schema. `nested` collects the classes that are declared within others."""

    def __init__(self) -> None:
        self.nested: set[type] = set()
        self._definitions: dict[str, _Schema] = {}
        self._places: dict[tuple[int, ...], _Place] = {}
        self._fields: dict[int, dict[str, _Place]] = {}

    def place(self, schemas: list[_Schema], *, is_nested: bool = True) -> _Place | None:
        """Return None if there can be no class at this place, or below it."""
        choices = list({id(each): each for schema in schemas for each in self._choices(schema, set())}.values())
        if is_nested:
            self.nested.update(each["cls"] for each in choices if each["type"] in _CLASSES)
        if (key := tuple(map(id, choices))) in self._places:  # the type is recursive
            return self._places[key]
        place = self._places[key] = _Place()
        for choice in choices:
            if choice["type"] in _CLASSES:
                place.classes[choice["cls"]] = self._fields_of(choice)
            elif choice["type"] == "typed-dict":
                place.keys |= self._fields_of(choice)
        if items := [item for choice in choices for name in _ITEMS for item in _listed(choice.get(name))]:
            place.items = self.place(items)
        if place.classes or place.items or place.keys:
            return place
        del self._places[key]
        return None

    def _choices(self, schema: _Schema, seen: set[int]) -> Iterator[_Schema]:
        """Unwrap unions, references, defaults and validators. Skip what the program serializes in its own way."""
        self._definitions |= {each["ref"]: each for each in schema.get("definitions", ())}
        if id(schema) in seen or _has_own_serialization(schema):
            return
        seen.add(id(schema))
        inner = [each for name in _ALTERNATIVES for each in _listed(schema.get(name))]
        if schema["type"] == "definition-ref":
            inner = _listed(self._definitions.get(schema["schema_ref"]))
        if schema["type"] in _CLASSES or not inner:
            yield schema
            return
        for each in inner:
            yield from self._choices(each, seen)

    def _fields_of(self, schema: _Schema) -> dict[str, _Place]:
        if id(schema) not in self._fields:
            places = self._fields[id(schema)] = {}
            for name, field in _declared_fields(schema).items():
                if not field.get("serialization_exclude") and (place := self.place([field["schema"]])):
                    places[name] = place
        return self._fields[id(schema)]


def _has_own_serialization(schema: _Schema) -> bool:
    serialization = schema.get("serialization", {})
    if serialization.get("type") == "function-wrap":  # the function's handler encodes by this schema, if there is one
        serialization = serialization.get("schema", {})
    is_polymorphic = bool(schema.get("config", {}).get("polymorphic_serialization"))
    return is_polymorphic or serialization.get("type") in ("any", "function-plain")


def _declared_fields(schema: _Schema) -> Mapping[str, _Schema]:
    if schema.get("root_model"):
        return {"root": schema}
    while schema["type"] not in _WITH_FIELDS and "schema" in schema:
        schema = schema["schema"]
    fields = schema["fields"] if schema["type"] in _WITH_FIELDS else {}
    return fields if isinstance(fields, dict) else {field["name"]: field for field in fields}


def _listed(schemas: Any) -> list[_Schema]:
    """Return the schemas in an entry that has none, one, a list of them with optional labels, or a mapping by tag."""
    if isinstance(schemas, dict):
        return [schemas] if isinstance(schemas.get("type"), str) else _listed(list(schemas.values()))
    listed = (each[0] if isinstance(each, tuple) else each for each in schemas or ())
    return [each for each in listed if isinstance(each, dict)]


class DroppedFields:
    """Checks the values that a pydantic `TypeAdapter` has encoded."""

    def __init__(self, adapter: Any) -> None:
        self._adapter = adapter
        self._root: _Place | None = None
        self._top_classes: Mapping[type, object] = {}
        self._nested: tuple[type, ...] = (object,)  # has subclasses, so the first value leads to `_traverse`

    def check(self, value: Any) -> None:
        """Log a warning for each subclass whose fields were left out, once in a process."""
        for declared in self._nested:  # usually no class has subclasses, which makes a traversal unnecessary
            if _subclasses(declared):
                self._traverse(value)
                return
        if type(value) not in self._top_classes and self._top_classes:
            self._traverse(value)

    def _traverse(self, value: Any) -> None:
        try:
            if self._root is None:  # a forward reference may be undefined until the first value is encoded
                reader = _Reader()
                root = reader.place([dict(self._adapter.core_schema)], is_nested=False) or _Place()
                self._root, self._top_classes, self._nested = root, root.classes, tuple(reader.nested)
            self._root.check(value)
        except Exception:  # a type may have a schema of any form, and a warning must not fail the record
            _log.warning("a codec cannot check whether it leaves out the fields of subclasses", exc_info=True)
            self._top_classes, self._nested = {}, ()


def _warn(kind: type, declared: type) -> None:
    if kind in _warned or not (dropped := _dropped(kind, declared)):
        return
    _warned.add(kind)
    _log.warning(
        "a codec encodes %s as its declared class %s, and so leaves out %s; to keep such fields, declare a union that "
        "includes %s, declare SerializeAsAny[%s], or use codecs.json() without a model",
        kind.__qualname__, declared.__qualname__, ", ".join(dropped), kind.__qualname__, declared.__qualname__,
    )  # fmt: skip


@lru_cache(maxsize=1024)
def _dropped(kind: type, declared: type) -> list[str]:
    written = _field_names(declared)
    return [name for name, is_excluded in _field_names(kind).items() if name not in written and not is_excluded]


def _field_names(kind: Any) -> dict[str, bool]:
    """Map each field to whether its class excludes it on purpose."""
    if dataclasses.is_dataclass(kind):
        return {field.name: False for field in dataclasses.fields(kind)}
    return {name: bool(field.exclude) for name, field in kind.model_fields.items()}
