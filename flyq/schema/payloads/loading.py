"""Chooses the `Payloads` for a schema."""

from __future__ import annotations

from flyq.schema.definition import Definition, SchemaType
from flyq.schema.formats.parsing import parse
from flyq.schema.payloads.base import Payloads


def load(definition: Definition) -> Payloads:
    """Parse a schema. Blocks. Raises `InvalidSchema`, or `UsageError` if the `schema` extra is missing."""
    schema = parse(definition)
    if definition.type is SchemaType.AVRO:
        from flyq.schema.payloads.avro import AvroPayloads

        return AvroPayloads(schema)
    if definition.type is SchemaType.PROTOBUF:
        from flyq.schema.payloads.protobuf import ProtobufPayloads

        return ProtobufPayloads(schema)
    from flyq.schema.payloads.json_schema import JsonPayloads

    return JsonPayloads(schema)
