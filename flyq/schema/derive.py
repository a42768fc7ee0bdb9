"""Derives a schema from a model class. An Avro schema is a translation of the model's JSON Schema."""

from __future__ import annotations

import base64
import json
from typing import Any

import msgspec

from flyq.model.errors import UsageError
from flyq.schema.definition import Definition, SchemaType
from flyq.schema.derive_avro import AvroTranslation
from flyq.schema.derive_msgspec import add_exact_types
from flyq.schema.model_classes import classes_of, is_message_class, is_pydantic_class

_DRAFT = "https://json-schema.org/draft/2020-12/schema"
_BUILT_IN_IMPORTS = ("google/protobuf/", "google/type/", "confluent/")


def definition_of(model: Any, kind: SchemaType, notes: list[str] | None = None) -> Definition:
    """Return the schema of a pydantic model, dataclass, `msgspec.Struct` or Protobuf class. Raises `UsageError`.

    `notes` gets the reason for each type that is not the usual one, which may explain a refused change.
    """
    name = getattr(model, "__name__", repr(model))
    if is_message_class(model) != (kind is SchemaType.PROTOBUF):
        raise UsageError(f"no {kind.lower()} schema can be derived from {name}; Protobuf is for generated classes")
    if kind is SchemaType.PROTOBUF:
        file = model.DESCRIPTOR.file
        imports = {each.name: descriptor_text(each) for each in all_imports(file)}
        return Definition(kind, descriptor_text(file), tuple(imports.items()))
    try:
        document = _json_schema(model)
        if kind is SchemaType.AVRO:
            if not is_pydantic_class(model):
                add_exact_types(model, document)
            translation = AvroTranslation(document.get("$defs", {}), classes_of(model), [] if notes is None else notes)
            document = translation.type_of(document, name)
        return Definition(kind, json.dumps(document, separators=(",", ":"), allow_nan=False))
    except (TypeError, ValueError, RuntimeError, NameError) as error:
        raise UsageError(f"no {kind.lower()} schema can be derived from {name}: {error}") from None


def descriptor_text(file: Any) -> str:
    return base64.b64encode(file.serialized_pb).decode()


def own_imports(file: Any) -> list[Any]:
    """Return the files that a Protobuf file imports, except those that every registry has."""
    return [each for each in file.dependencies if not each.name.startswith(_BUILT_IN_IMPORTS)]


def all_imports(file: Any) -> list[Any]:
    """Return `own_imports` at any depth, each after those that it uses."""
    found: dict[str, Any] = {}

    def add(importer: Any) -> None:
        for each in own_imports(importer):
            if each.name not in found:
                add(each)
                found[each.name] = each

    add(file)
    return list(found.values())


def _pydantic_schema(model: Any) -> dict[str, Any]:
    from pydantic import TypeAdapter
    from pydantic.json_schema import GenerateJsonSchema

    class Generator(GenerateJsonSchema):
        def datetime_schema(self, schema: Any) -> dict[str, Any]:
            # A "date-time" has a zone, with which such a field could not be read.
            is_naive = schema.get("tz_constraint") == "naive"
            return {"type": "string", "format": "local-date-time"} if is_naive else super().datetime_schema(schema)

    return TypeAdapter(model).json_schema(mode="serialization", schema_generator=Generator)


def _json_schema(model: Any) -> dict[str, Any]:
    document = _pydantic_schema(model) if is_pydantic_class(model) else msgspec.json.schema(model)
    for schema in (document, *document.get("$defs", {}).values()):
        if "properties" in schema:
            # No later version can add a property to an open object, because a record may already use its name.
            schema.setdefault("additionalProperties", False)
            computed = [name for name, field in schema["properties"].items() if field.get("readOnly")]
            schema["properties"] = {name: field for name, field in schema["properties"].items() if name not in computed}
            schema["required"] = [name for name in schema.get("required", ()) if name not in computed]
    return {"$schema": _DRAFT, **document}
