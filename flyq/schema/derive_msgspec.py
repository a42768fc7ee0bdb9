"""Adds to msgspec's JSON Schema what pydantic's has, so that every kind of model gets the same Avro types."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from msgspec import inspect


def add_exact_types(model: Any, document: dict[str, Any]) -> None:
    """msgspec describes a `datetime` as any string, and gives an enum neither its type nor its order."""
    definitions, seen = document.get("$defs", {}), set()
    pending: list[tuple[Any, Any]] = [(inspect.type_info(model), document)]
    while pending:
        declared, whole = pending.pop()
        for kind, schema in ((kind, schema) for kind in _members(declared) for schema in _options(whole)):
            if "$ref" in schema:
                name = schema["$ref"].rpartition("/")[2]
                if name not in seen and _describes(definitions[name], kind):
                    seen.add(name)
                    pending += _complete_class(kind, definitions[name])
            elif isinstance(kind, inspect.DateTimeType) and schema.get("type") == "string":
                schema["format"] = "local-date-time" if kind.tz is False else "date-time"
            elif isinstance(kind, inspect.CollectionType) and "items" in schema:
                pending.append((kind.item_type, schema["items"]))
            elif hasattr(kind, "value_type") and "additionalProperties" in schema:
                pending.append((kind.value_type, schema["additionalProperties"]))


def _describes(schema: dict[str, Any], kind: Any) -> bool:
    if not hasattr(kind, "cls"):
        return False
    owner = getattr(kind.cls, "__origin__", kind.cls)  # the class of a generic type
    return bool(schema["title"].partition("[")[0] == owner.__name__)


def _complete_class(kind: Any, schema: dict[str, Any]) -> list[tuple[Any, Any]]:
    """Return the type and schema of each field."""
    if isinstance(kind, inspect.EnumType):
        if all(isinstance(member.value, str) for member in kind.cls):
            schema.update(type="string", enum=[member.value for member in kind.cls])
        return []
    properties = schema.get("properties", {})
    return [(field.type, properties[field.encode_name]) for field in kind.fields if field.encode_name in properties]


def _members(kind: Any) -> Iterator[Any]:
    if isinstance(kind, inspect.Metadata):
        yield from _members(kind.type)
    elif isinstance(kind, inspect.UnionType):
        for member in kind.types:
            yield from _members(member)
    else:
        yield kind


def _options(schema: Any) -> Iterator[dict[str, Any]]:
    if isinstance(schema, dict):
        yield schema
        for option in schema.get("anyOf", ()):
            yield from _options(option)
