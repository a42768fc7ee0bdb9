"""Parses a schema of any type. That can take seconds, so never do it on an event loop."""

from __future__ import annotations

from functools import lru_cache

from flyq.model.errors import InvalidSchema
from flyq.model.limits import MAX_SCHEMA_BYTES, MAX_SCHEMA_IMPORTS
from flyq.schema.definition import Definition, SchemaType
from flyq.schema.formats.base import ParsedSchema, missing_extra

_CACHED_SCHEMAS = 128


@lru_cache(maxsize=_CACHED_SCHEMAS)
def parse(definition: Definition) -> ParsedSchema:
    """Parse a schema that may already be registered. Nothing outside `definition` is read.

    Raises:
        InvalidSchema: It is malformed or exceeds a limit.
        UsageError: The `schema` extra is not installed.
    """
    _check_size(definition)
    try:
        return _parse(definition)
    except ImportError as error:
        raise missing_extra(error) from None
    except RecursionError:
        raise InvalidSchema("the schema and its references are nested too deeply") from None


def parse_new(definition: Definition) -> ParsedSchema:
    """Like `parse`, but also reject what other registries once accepted and some clients cannot use."""
    schema = parse(definition)
    schema.check_new()
    return schema


def _check_size(definition: Definition) -> None:
    if len(definition.imports) > MAX_SCHEMA_IMPORTS:
        raise InvalidSchema(f"the schema uses {len(definition.imports)} others; the limit is {MAX_SCHEMA_IMPORTS}")
    try:
        size = len(definition.text.encode()) + sum(len((name + text).encode()) for name, text in definition.imports)
    except UnicodeEncodeError as error:
        raise InvalidSchema(f"the schema is not Unicode text: {error.reason}") from None
    if size > MAX_SCHEMA_BYTES:
        raise InvalidSchema(f"the schema has {size} bytes with its references; the limit is {MAX_SCHEMA_BYTES}")
    if not definition.text.strip():
        raise InvalidSchema("the schema is empty")


def _parse(definition: Definition) -> ParsedSchema:
    if definition.type == SchemaType.AVRO:
        from flyq.schema.formats.avro import AvroSchema

        return AvroSchema(definition)
    if definition.type == SchemaType.PROTOBUF:
        from flyq.schema.formats.protobuf import ProtobufSchema

        return ProtobufSchema(definition)
    from flyq.schema.formats.json_schema import JsonSchema

    return JsonSchema(definition)
