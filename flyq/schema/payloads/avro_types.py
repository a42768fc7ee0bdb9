"""Looks up and walks the types of an Avro schema."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from typing import Any

from fastavro import parse_schema

RECORDS = ("record", "error")
NAMED_TYPES = (*RECORDS, "enum", "fixed")


class AvroTypes:
    """A copy of a parsed schema, and its named types."""

    def __init__(self, parsed: Any) -> None:
        self.named: dict[str, Any] = {}
        self.root: Any = parse_schema(_interned(parsed, {}), self.named)

    def resolve(self, schema: Any) -> dict[str, Any]:
        """Return any form of a type as a dict. A union has the type "union" and its `branches`."""
        if isinstance(schema, list):
            return {"type": "union", "branches": schema}
        found: dict[str, Any] = self.named.get(schema, {"type": schema}) if isinstance(schema, str) else schema
        return found

    def renamed_fields(self) -> set[str]:
        """Return the names of the fields that a writer may have called differently."""
        fields = (field for schema in self.named.values() if schema["type"] in RECORDS for field in schema["fields"])
        return {field["name"] for field in fields if field.get("aliases")}

    def uses(self) -> Iterator[tuple[str, str, dict[str, Any]]]:
        """Yield a record's name, a field's name, and each type within that field. The root has empty names."""
        pending = [("", "", self.root)]
        for name, record in self.named.items():
            if record["type"] in RECORDS:
                pending += [(name, field["name"], field["type"]) for field in record["fields"]]
        while pending:
            name, field, schema = pending.pop()
            yield name, field, (schema := self.resolve(schema))
            if schema["type"] not in RECORDS:
                pending += [(name, field, part) for part in parts(schema)]

    def walk(self) -> Iterator[dict[str, Any]]:
        seen: set[int] = set()
        pending = [self.root, *self.named.values()]
        while pending:
            if not isinstance(schema := pending.pop(), str) and id(schema) not in seen:
                seen.add(id(schema))
                yield (schema := self.resolve(schema))
                pending += parts(schema)


def parts(schema: dict[str, Any]) -> list[Any]:
    match schema["type"]:
        case "record" | "error":
            return [field["type"] for field in schema["fields"]]
        case "union":
            return list(schema["branches"])
        case "array" | "map":
            return [schema["items" if schema["type"] == "array" else "values"]]
    return []


def branch_name(schema: dict[str, Any]) -> str:
    """Return the name by which a union knows a type."""
    return str(schema["name" if schema["type"] in NAMED_TYPES else "type"])


def all_names(schema: dict[str, Any]) -> tuple[str, ...]:
    aliases = schema.get("aliases") if schema["type"] in NAMED_TYPES else None
    return branch_name(schema), *(map(str, aliases) if isinstance(aliases, list) else ())


def _interned(value: Any, copies: dict[int, Any]) -> Any:
    """Return a deep copy. fastavro compares a schema's strings for every value, and interned ones faster."""
    if isinstance(value, dict):
        if id(value) not in copies:
            copy = copies[id(value)] = {}
            copy.update({sys.intern(key): _interned(item, copies) for key, item in value.items()})
        return copies[id(value)]
    if isinstance(value, list):
        return [_interned(item, copies) for item in value]
    return sys.intern(value) if isinstance(value, str) else value
