"""Finds the schema that a codec writes, from the arguments of `flyq.codecs.schema`."""

from __future__ import annotations

import json
import os
from dataclasses import dataclass
from typing import Any

from flyq.host.os_filesystem import OsFileSystem
from flyq.model.errors import InvalidSchema, UsageError
from flyq.model.inputs.text import decode_text
from flyq.model.limits import MAX_SCHEMA_BYTES
from flyq.schema.definition import Definition, SchemaType
from flyq.schema.derive import definition_of
from flyq.schema.formats.parsing import parse_new
from flyq.schema.model_classes import is_message_class
from flyq.schema.payloads.base import Payloads
from flyq.schema.payloads.loading import load

_TYPES_BY_SUFFIX = {".avsc": SchemaType.AVRO, ".proto": SchemaType.PROTOBUF, ".json": SchemaType.JSON}


@dataclass(frozen=True)
class OwnSchema:
    """The schema that a codec writes.

    `file` is the descriptor of a generated Protobuf class, and `notes` explain the unusual types of a derived schema.
    `is_nested` means that the class is declared within another message.
    """

    definition: Definition
    payloads: Payloads
    is_derived: bool
    file: Any = None
    notes: tuple[str, ...] = ()
    is_nested: bool = False


def own_schema(model: Any, format: str | None, definition: Any) -> OwnSchema | UsageError | None:
    """Return an error instead of raising it if `model` has no schema, because the codec can still read."""
    if format not in (None, "avro", "protobuf", "json"):
        raise UsageError(f"format must be avro, protobuf or json, not {format!r}")
    kind = None if format is None else SchemaType(format.upper())
    if definition is not None:
        if is_message_class(model):
            raise UsageError("a generated Protobuf class contains its schema; omit definition")
        given = _given(definition, kind)
        if given.type is not SchemaType.AVRO:  # a subject may have a faulty Avro schema, which can still be written
            parse_new(given)
        return OwnSchema(given, load(given), is_derived=False)
    if model is Any:
        if kind is not None:
            raise UsageError("format needs a model or a definition; without them, the registry's schema decides")
        return None
    file = model.DESCRIPTOR.file if is_message_class(model) else None
    is_nested = file is not None and model.DESCRIPTOR.containing_type is not None
    notes: list[str] = []
    try:
        derived = definition_of(model, kind or (SchemaType.AVRO if file is None else SchemaType.PROTOBUF), notes)
        return OwnSchema(
            derived, load(derived), is_derived=True, file=file, notes=tuple(dict.fromkeys(notes)), is_nested=is_nested
        )
    except (UsageError, InvalidSchema) as error:
        return UsageError(error.message)


def _given(definition: Any, kind: SchemaType | None) -> Definition:
    if isinstance(definition, os.PathLike):
        path = os.fsdecode(definition)
        kind = kind or _TYPES_BY_SUFFIX.get(os.path.splitext(path)[1].lower())
        try:
            definition = decode_text(OsFileSystem().read_bytes(path, limit=2 * MAX_SCHEMA_BYTES), path)
        except (OSError, ValueError) as error:
            raise UsageError(f"{path} cannot be read: {getattr(error, 'strerror', None) or error}") from None
    elif isinstance(definition, dict | list):
        definition = json.dumps(definition)
    elif not isinstance(definition, str):
        raise UsageError(f"definition must be text, a dict or a path, not {type(definition).__name__}")
    elif definition.endswith(tuple(_TYPES_BY_SUFFIX)) and "\n" not in definition:
        raise UsageError(f"definition takes a file as a path: pathlib.Path({definition!r})")
    if kind is None:  # an Avro schema is also a valid JSON Schema, and the reverse can be true
        raise UsageError('definition needs format="avro", "protobuf" or "json", or a file .avsc, .proto or .json')
    return Definition(kind, definition)
