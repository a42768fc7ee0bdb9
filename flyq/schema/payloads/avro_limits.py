"""Keeps the cost of decoding an Avro payload proportional to its size, whatever the schema."""

from __future__ import annotations

import math
from typing import Any

from flyq.schema.payloads.avro_types import RECORDS, AvroTypes, branch_name, parts
from flyq.schema.payloads.base import MAX_TEXT_SIZE

_USUAL_VALUES_PER_BYTE = 4
_MAX_VALUES = 1_000_000
"""For schemas with more values per byte. Nulls and empty records take no bytes."""
_SAFE_LEVELS = 60
"""fastavro reads 200 levels, and takes two for a type that is given by its name."""


class AvroLimits:
    """What a schema lets a payload stand for.

    Attributes:
        max_size: The size of the largest payload that may be decoded, or -1 if none may.
        max_size_of_short_text: That of the largest one whose names cannot exceed `MAX_TEXT_SIZE`.
        may_nest_deeply: Whether a value can have more levels than fastavro reads.
    """

    def __init__(self, types: AvroTypes) -> None:
        root_values, values_per_byte = _count_values(types)
        self.max_size = math.inf
        if root_values > _MAX_VALUES or values_per_byte == math.inf:
            self.max_size = -1
        elif values_per_byte > _USUAL_VALUES_PER_BYTE:
            self.max_size = _MAX_VALUES / values_per_byte
        longest_name = max(len(name) for schema in types.walk() for name in _names(schema)) if types.named else 1
        # A value may have the names of a field, a branch and a symbol.
        spare_values = MAX_TEXT_SIZE / (3 * max(longest_name, 1)) - root_values
        self.max_size_of_short_text = spare_values / max(values_per_byte, 1)
        self.may_nest_deeply = _may_nest_deeply(types)


def _names(schema: dict[str, Any]) -> list[str]:
    if schema["type"] in RECORDS:
        return [schema["name"], *(field["name"] for field in schema["fields"])]
    return [branch_name(schema), *(schema["symbols"] if schema["type"] == "enum" else ())]


def _count_values(types: AvroTypes) -> tuple[float, float]:
    """Return the values that every payload has, and the most that each byte can add."""
    records: dict[str, tuple[float, float]] = {}

    def least(schema: Any) -> tuple[float, float]:
        """Return the values and bytes of a type, without the content of its arrays, maps and unions."""
        schema = types.resolve(schema)
        if schema["type"] not in RECORDS:
            return 1, 0 if schema["type"] == "null" else schema["size"] if schema["type"] == "fixed" else 1
        if (name := schema["name"]) not in records:
            records[name] = math.inf, 0  # a record that always contains itself
            fields = [least(part) for part in parts(schema)]
            records[name] = 1 + sum(values for values, _ in fields), sum(size for _, size in fields)
        return records[name]

    per_byte = 0.0
    for schema in types.walk():
        if schema["type"] in ("array", "map", "union"):
            for values, size in map(least, parts(schema)):
                size += schema["type"] != "array"  # the key or the branch's number
                per_byte = max(per_byte, values / size if size and values <= _MAX_VALUES else math.inf)
    return least(types.root)[0], per_byte


def _may_nest_deeply(types: AvroTypes) -> bool:
    level = [types.root]
    for _ in range(_SAFE_LEVELS):
        level = list({id(part): part for schema in level for part in parts(types.resolve(schema))}.values())
    return bool(level)
