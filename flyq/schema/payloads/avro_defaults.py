"""Converts a field's default, which is in Avro's own JSON encoding, to the data that fastavro writes."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from flyq.schema.payloads.avro_types import AvroTypes, branch_name
from flyq.schema.values import Mismatch

_PLAIN = {"null": type(None), "boolean": bool, "int": int, "long": int, "string": str}
_MAX_STEPS = 100_000
"""A record's default takes the defaults of its own fields, so each level can double its size."""


def default_data(field: dict[str, Any], types: AvroTypes) -> Any:
    """Raises `Mismatch` if the field has no valid default."""
    if "default" not in field:
        raise Mismatch("the field is missing, and has no default")
    steps = 0

    def convert(value: Any, schema: Any) -> Any:
        nonlocal steps
        if (steps := steps + 1) > _MAX_STEPS:
            raise OverflowError("the field is missing, and its default is too large")
        schema = types.resolve(schema)
        match schema["type"], value:
            case "union", _:
                for branch in schema["branches"]:
                    with suppress(ValueError):
                        return branch_name(types.resolve(branch)), convert(value, branch)
            case "record" | "error", dict():
                given = {each["name"]: each["default"] for each in schema["fields"] if "default" in each} | value
                if all(each["name"] in given for each in schema["fields"]):
                    return {each["name"]: convert(given[each["name"]], each["type"]) for each in schema["fields"]}
            case "array", list():
                return [convert(item, schema["items"]) for item in value]
            case "map", dict():
                return {key: convert(item, schema["values"]) for key, item in value.items()}
            case "bytes" | "fixed", str() if schema["type"] == "bytes" or len(value) == schema["size"]:
                return value.encode("latin-1")
            case "float" | "double", int() | float() | str() if type(value) is not bool:
                return float(value)
            case "enum", str() if value in schema["symbols"]:
                return value
            case kind, _ if type(value) is _PLAIN.get(kind):
                return value
        raise Mismatch("the field is missing, and its default does not fit its type")

    return convert(field["default"], field["type"])
