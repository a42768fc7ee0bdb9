"""Converts plain JSON to the objects that fastavro writes: bytes from base64, times from ISO 8601, and so on."""

from __future__ import annotations

from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import Annotated, Any
from uuid import UUID

import msgspec
from fastavro.validation import validate

from flyq.schema.payloads.avro_limits import GUARDED_DECIMAL, AvroTypes

_FROM_TEXT: dict[str, Any] = {
    "bytes": bytes,
    "fixed": bytes,
    "date": date,
    "duration": timedelta,
    "uuid": UUID,
    GUARDED_DECIMAL: Decimal,
    **dict.fromkeys(("time-millis", "time-micros"), Annotated[time, msgspec.Meta(tz=False)]),
    **dict.fromkeys(("timestamp-millis", "timestamp-micros"), Annotated[datetime, msgspec.Meta(tz=True)]),
    **dict.fromkeys(("local-timestamp-millis", "local-timestamp-micros"), Annotated[datetime, msgspec.Meta(tz=False)]),
}


def convert(value: Any, schema: Any, types: AvroTypes, path: str = "the data") -> Any:
    """Values of the wrong type stay as they are, for the writer to refuse."""
    schema = types.resolve(schema)
    kind, logical = schema["type"], str(schema.get("logicalType"))
    if kind == "union":
        return _convert_union(value, schema["branches"], types, path)
    if kind in ("record", "error") and isinstance(value, dict):
        fields = {field["name"]: field["type"] for field in schema["fields"]}
        return {
            name: convert(item, fields[name], types, name) if name in fields else item for name, item in value.items()
        }
    if kind == "map" and isinstance(value, dict):
        return {name: convert(item, schema["values"], types, path) for name, item in value.items()}
    if kind == "array" and isinstance(value, list):
        return [convert(item, schema["items"], types, path) for item in value]
    if kind in ("float", "double") and value in ("NaN", "Infinity", "-Infinity"):
        return float(value)
    if logical == GUARDED_DECIMAL and type(value) in (int, float):
        value = repr(value)
    if isinstance(value, str) and (target := _FROM_TEXT.get(logical) or _FROM_TEXT.get(kind)):
        try:
            return msgspec.convert(value, target)
        except msgspec.ValidationError as error:
            raise ValueError(f"{path}: {error}") from None
    return value


def _convert_union(value: Any, branches: list[Any], types: AvroTypes, path: str) -> Any:
    candidates = [branch for branch in branches if branch != "null"]
    if len(candidates) == 1:
        return convert(value, candidates[0], types, path)
    if isinstance(value, str) and "string" in branches:
        return value
    for branch in candidates:
        with suppress(ValueError):
            converted = convert(value, branch, types, path)
            holder = {"type": "array", "items": branch, "__fastavro_parsed": True, "__named_schemas": types.named}
            if validate([converted], holder, raise_errors=False):
                return converted
    return value
