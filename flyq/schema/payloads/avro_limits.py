"""Keeps the cost of decoding an Avro payload proportional to its size, whatever the schema."""

from __future__ import annotations

import math
import sys
from collections.abc import Iterator
from typing import Any

from fastavro import parse_schema
from fastavro.read import LOGICAL_READERS
from fastavro.write import LOGICAL_WRITERS

GUARDED_DECIMAL = "flyq-decimal"
_MAX_DECIMAL_BYTES = 1024
"""Converting a decimal takes quadratic time: minutes for a megabyte."""
_USUAL_VALUES_PER_BYTE = 4
_MAX_VALUES = 1_000_000
"""For schemas with more values per byte. Nulls and empty records take no bytes."""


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

    def walk(self) -> Iterator[dict[str, Any]]:
        seen: set[int] = set()
        pending = [self.root, *self.named.values()]
        while pending:
            if not isinstance(schema := pending.pop(), str) and id(schema) not in seen:
                seen.add(id(schema))
                yield (schema := self.resolve(schema))
                pending += _parts(schema)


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


def _parts(schema: dict[str, Any]) -> list[Any]:
    match schema["type"]:
        case "record" | "error":
            return [field["type"] for field in schema["fields"]]
        case "union":
            return list(schema["branches"])
        case "array" | "map":
            return [schema["items" if schema["type"] == "array" else "values"]]
    return []


def max_payload_size(types: AvroTypes) -> float:
    """Return the size of the largest payload that may be decoded, or -1 if none may."""
    records: dict[str, tuple[float, float]] = {}

    def least(schema: Any) -> tuple[float, float]:
        """Return the values and bytes of a type, without the content of its arrays, maps and unions."""
        schema = types.resolve(schema)
        if schema["type"] not in ("record", "error"):
            return 1, 0 if schema["type"] == "null" else schema["size"] if schema["type"] == "fixed" else 1
        if (name := schema["name"]) not in records:
            records[name] = math.inf, 0  # a record that always contains itself
            fields = [least(part) for part in _parts(schema)]
            records[name] = 1 + sum(values for values, _ in fields), sum(size for _, size in fields)
        return records[name]

    per_byte = 0.0
    for schema in types.walk():
        if schema["type"] in ("array", "map", "union"):
            for values, size in map(least, _parts(schema)):
                size += schema["type"] != "array"  # the key or the branch's number
                per_byte = max(per_byte, values / size if size and values <= _MAX_VALUES else math.inf)
    if least(types.root)[0] > _MAX_VALUES or per_byte == math.inf:
        return -1
    return math.inf if per_byte <= _USUAL_VALUES_PER_BYTE else _MAX_VALUES / per_byte


def guard_decimals(types: AvroTypes) -> None:
    """Give the schema's decimals a logical type that checks their length."""
    for schema in types.walk():
        if schema.get("logicalType") == "decimal" and schema["type"] in ("bytes", "fixed"):
            schema["logicalType"] = GUARDED_DECIMAL


def _read_decimal(data: bytes, writer: Any, reader: Any) -> Any:
    if len(data) > _MAX_DECIMAL_BYTES:
        raise ValueError(f"a decimal has {len(data)} bytes, but the limit is {_MAX_DECIMAL_BYTES}")
    return LOGICAL_READERS["bytes-decimal"](data, writer, reader)


for _base in ("bytes", "fixed"):
    LOGICAL_READERS[f"{_base}-{GUARDED_DECIMAL}"] = _read_decimal
    LOGICAL_WRITERS[f"{_base}-{GUARDED_DECIMAL}"] = LOGICAL_WRITERS[f"{_base}-decimal"]
