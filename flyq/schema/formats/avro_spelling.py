"""The attributes of an Avro schema that readers ignore."""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Any

_NAMED = {"doc", "name", "namespace", "aliases"}
_RESERVED = _NAMED | {"fields", "symbols", "size", "items", "values"}
_MEANINGFUL = {
    "record": _NAMED | {"fields"},
    "error": _NAMED | {"fields"},
    "enum": _NAMED | {"symbols"},
    "fixed": _NAMED | {"size"},
    "array": {"items"},
    "map": {"values"},
}
"""The reserved attributes that each type has. Java drops the others."""


def canonical(schema: Any) -> Any:
    """Return a self-contained schema without what Java omits or rewrites when it prints one."""
    if isinstance(schema, list):
        return [canonical(branch) for branch in schema]
    if isinstance(schema, str):
        return schema
    dropped = _RESERVED - _MEANINGFUL.get(schema["type"], set())
    result = {key: value for key, value in schema.items() if key not in dropped}
    _drop_defaults(result, result.get("name", "").rpartition(".")[0])
    if "fields" in result:
        result["fields"] = [_canonical_field(field) for field in result["fields"]]
    for key in result.keys() & {"items", "values"}:
        result[key] = canonical(result[key])
    return result["type"] if len(result) == 1 else result


def _canonical_field(field: dict[str, Any]) -> dict[str, Any]:
    result = {**field, "type": canonical(field["type"])}
    _drop_defaults(result, "")
    if (order := str(result.pop("order", "ascending")).lower()) != "ascending":
        result["order"] = order
    return result


def _drop_defaults(element: dict[str, Any], namespace: str) -> None:
    if not isinstance(element.get("doc", ""), str):
        del element["doc"]
    aliases = element.pop("aliases", None)
    if aliases and isinstance(aliases, list):
        element["aliases"] = sorted({_short_alias(str(alias), namespace) for alias in aliases})


def _short_alias(alias: str, namespace: str) -> str:
    space, _, name = alias.rpartition(".")
    return name if space == namespace else alias


def ignore_invalid_decimals(document: Any) -> None:
    """Make each invalid decimal its underlying type, as Avro's specification requires. It may be malformed."""
    for schema in _types(document):
        if schema.get("logicalType") == "decimal" and not _is_valid_decimal(schema):
            schema["ignoredLogicalType"] = schema.pop("logicalType")


def _types(schema: Any) -> Iterator[dict[str, Any]]:
    if isinstance(schema, list):
        for branch in schema:
            yield from _types(branch)
    elif isinstance(schema, dict):
        yield schema
        for key in ("type", "items", "values", "fields"):
            inner = schema.get(key)
            if key == "fields" and isinstance(inner, list):
                inner = [field.get("type") for field in inner if isinstance(field, dict)]
            yield from _types(inner)


def _is_valid_decimal(schema: dict[str, Any]) -> bool:
    precision, scale, size = schema.get("precision"), schema.get("scale", 0), schema.get("size")
    if type(precision) is not int or type(scale) is not int or precision < 1 or not 0 <= scale <= precision:
        return False
    if schema.get("type") == "fixed":
        return type(size) is int and 0 < size < 2**31 and precision <= math.log10(2) * (8 * size - 1)
    return schema.get("type") == "bytes"
