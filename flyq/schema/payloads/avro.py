"""Avro payloads."""

from __future__ import annotations

import math
from datetime import datetime
from io import BytesIO
from typing import Any

import msgspec
from fastavro import schemaless_reader, schemaless_writer
from fastavro.validation import ValidationError, validate

from flyq.schema.payloads import avro_json
from flyq.schema.payloads.avro_limits import AvroTypes, guard_decimals, max_payload_size
from flyq.schema.payloads.base import Payloads

_PLAIN_TYPES = {"null": None, "boolean": bool, "int": int, "long": int, "float": float, "double": float}


class AvroPayloads(Payloads):
    def __init__(self, schema: Any) -> None:
        self.types = AvroTypes(schema.parsed)
        self.parsed = self.types.root
        guard_decimals(self.types)
        self._max_size = max_payload_size(self.types)
        self._usual_type = _usual_type(self.parsed, self.types, {})

    def decode(self, payload: bytes, reader: Any = None) -> Any:
        """`reader` is the `parsed` schema whose defaults, aliases and promotions apply."""
        if len(payload) > self._max_size:
            raise ValueError("the schema lets a few bytes stand for too many values, as an array of nulls does")
        stream = BytesIO(payload)
        value = schemaless_reader(stream, self.parsed, reader)
        if stream.tell() != len(payload):
            raise ValueError(f"{len(payload) - stream.tell()} bytes are left after the Avro data")
        return value

    def encode(self, value: Any, has_tuples: bool = False) -> bytes:
        """In a union, a pair is a branch's name and its value, unless `has_tuples` says that it is an array."""
        # fastavro would write 1.5 as 1, None as false, and a string as an array of characters. Its validation takes
        # twice as long as writing, so that runs only for data with unusual types.
        try:
            msgspec.convert(value, self._usual_type)
        except msgspec.ValidationError:
            self._validate(value, has_tuples)
        stream = BytesIO()
        try:
            schemaless_writer(stream, self.parsed, value, strict_allow_default=True, disable_tuple_notation=has_tuples)
        except (TypeError, ValueError, AttributeError):
            self._validate(value, has_tuples)  # its error names the field
            raise
        return stream.getvalue()

    def _validate(self, value: Any, has_tuples: bool) -> None:
        try:
            validate(value, self.parsed, disable_tuple_notation=has_tuples)  # type: ignore[call-arg]
        except ValidationError as error:
            raise ValueError("; ".join(map(str, error.errors[:3]))) from None

    def _to_json(self, payload: bytes) -> Any:
        return _finite(msgspec.to_builtins(self.decode(payload)))

    def _from_json(self, document: Any) -> bytes:
        return self.encode(avro_json.convert(document, self.parsed, self.types))


def _usual_type(schema: Any, types: AvroTypes, records: dict[str, Any]) -> Any:
    """Return a type whose instances fastavro either writes unchanged or refuses. It validates unions itself."""
    schema = types.resolve(schema)
    kind = schema["type"]
    if kind == "array":
        return list[_usual_type(schema["items"], types, records)]  # type: ignore[misc]
    if kind == "map":
        return dict[str, _usual_type(schema["values"], types, records)]  # type: ignore[misc]
    if kind in ("record", "error"):
        if (name := schema["name"]) not in records:
            records[name] = None  # a record within itself is unusual
            found = {field["name"]: _usual_type(field["type"], types, records) for field in schema["fields"]}
            names = {f"field{number}": name for number, name in enumerate(found) if found[name] is not Any}
            fields = [(field, found[name], None) for field, name in names.items()]
            records[name] = msgspec.defstruct("Record", fields, rename=names, gc=False)
        return records[name]
    if "logicalType" in schema:
        return int | datetime if "timestamp" in str(schema["logicalType"]) else Any
    return _PLAIN_TYPES.get(kind, Any)


def _finite(value: Any) -> Any:
    if type(value) is dict:
        return {name: _finite(item) for name, item in value.items()}
    if type(value) is list:
        return [_finite(item) for item in value]
    if type(value) is float and not math.isfinite(value):
        return "NaN" if math.isnan(value) else "Infinity" if value > 0 else "-Infinity"
    return value
