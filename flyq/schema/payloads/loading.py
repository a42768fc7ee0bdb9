"""Chooses the `Payloads` for a schema."""

from __future__ import annotations

from flyq.schema.definition import Definition, SchemaType
from flyq.schema.formats.parsing import parse
from flyq.schema.payloads.base import Payloads
from flyq.schema.payloads.json_schema import JsonPayloads
from flyq.schema.record_types import type_names


def load(definition: Definition) -> Payloads:
    """Parse a schema. Blocks. Raises `InvalidSchema`, or `UsageError` if the `schema` extra is missing."""
    payloads = _payloads(definition)
    payloads.type_names = type_names(definition.type, definition.text)
    return payloads


def json_reader(text: str) -> Payloads:
    """Return what reads the payloads of a JSON Schema, which may be invalid or lack its references."""
    payloads = JsonPayloads()
    payloads.type_names = type_names(SchemaType.JSON, text)
    return payloads


def _payloads(definition: Definition) -> Payloads:
    schema = parse(definition)
    if definition.type is SchemaType.AVRO:
        from flyq.schema.payloads.avro import AvroPayloads

        return AvroPayloads(schema)
    if definition.type is SchemaType.PROTOBUF:
        from flyq.schema.payloads.protobuf import ProtobufPayloads

        return ProtobufPayloads(schema)
    return JsonPayloads(schema)
