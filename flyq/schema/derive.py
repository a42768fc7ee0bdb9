"""Derives a schema from a model class. An Avro schema is a translation of the model's JSON Schema."""

from __future__ import annotations

import base64
import json
import re
from typing import Any

import msgspec

from flyq.model.errors import UsageError
from flyq.schema.definition import Definition, SchemaType

_DRAFT = "https://json-schema.org/draft/2020-12/schema"
_AVRO_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
_AVRO_TYPES = {"null": "null", "boolean": "boolean", "integer": "long", "number": "double", "string": "string"}
_AVRO_FORMATS: dict[str, Any] = {
    "binary": "bytes",
    "base64": "bytes",
    "base64url": "bytes",
    "date": {"type": "int", "logicalType": "date"},
    "date-time": {"type": "long", "logicalType": "timestamp-micros"},
    "local-date-time": {"type": "long", "logicalType": "local-timestamp-micros"},
}
_BUILT_IN_IMPORTS = ("google/protobuf/", "google/type/", "confluent/")
_NO_DEFAULT = object()


def is_message_class(model: Any) -> bool:
    return isinstance(model, type) and hasattr(model, "DESCRIPTOR") and hasattr(model, "FromString")


def is_pydantic_class(model: Any) -> bool:
    return isinstance(model, type) and hasattr(model, "__pydantic_validator__")


def definition_of(model: Any, kind: SchemaType) -> Definition:
    """Return the schema of a pydantic model, dataclass, `msgspec.Struct` or Protobuf class. Raises `UsageError`."""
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
            document = _AvroTranslation(document.get("$defs", {})).type_of(document, name)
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


class _AvroTranslation:
    def __init__(self, definitions: dict[str, Any]) -> None:
        self._definitions = definitions
        self._written: set[str] = set()

    def type_of(self, schema: Any, name: str, path: str = "") -> Any:
        """`name` is for a record or enum. Raises `ValueError`, naming the field."""
        schema = schema if isinstance(schema, dict) else {}
        kind = schema.get("type")
        if "$ref" in schema:
            name = schema["$ref"].rpartition("/")[2]
            return self.type_of(self._definitions[name], name, path)
        if branches := schema.get("anyOf") or schema.get("oneOf"):
            return self._union(branches, path)
        if kind == "string" and name and all(map(_AVRO_NAME.fullmatch, schema.get("enum", [""]))):
            return self._named(name, lambda: {"type": "enum", "symbols": schema["enum"]})
        if kind is None and (choices := schema.get("enum")):
            kinds = {str: "string", int: "integer", bool: "boolean", float: "number", type(None): "null"}
            return self._union([{"type": kinds.get(type(choice))} for choice in choices], path)
        if kind == "object" and "properties" in schema and schema["additionalProperties"] is False:
            return self._named(name, lambda: {"type": "record", "fields": self._fields(schema, path)})
        if kind == "object" and "properties" not in schema:
            return {"type": "map", "values": self.type_of(schema.get("additionalProperties"), "", path)}
        if kind == "array" and "prefixItems" not in schema:
            return {"type": "array", "items": self.type_of(schema.get("items"), "", path)}
        if kind in _AVRO_TYPES:
            return _AVRO_FORMATS.get(schema.get("format") or schema.get("contentEncoding", ""), _AVRO_TYPES[kind])
        raise ValueError(f"Avro has no type for {path or 'the model'}; give it an exact type, or use JSON Schema")

    def _named(self, name: str, content: Any) -> Any:
        name = re.sub(r"[^A-Za-z0-9_]", "_", name)
        if name in self._written:
            return name
        self._written.add(name)
        return {"name": name, **content()}

    def _union(self, branches: list[Any], path: str) -> Any:
        types: list[Any] = []
        for branch in branches:
            found = self.type_of(branch, "", path)
            types += [each for each in (found if isinstance(found, list) else [found]) if each not in types]
        return types[0] if len(types) == 1 else sorted(types, key=lambda each: each != "null")

    def _fields(self, schema: dict[str, Any], path: str) -> list[dict[str, Any]]:
        fields = []
        for name, part in schema["properties"].items():
            if not _AVRO_NAME.fullmatch(name):
                raise ValueError(f"{name!r} is not a name in Avro, which allows only letters, digits and underscores")
            field = {"name": name, "type": self.type_of(part, "", f"{path}.{name}".lstrip("."))}
            if name not in schema["required"]:
                _add_default(field, part.get("default", _NO_DEFAULT))
            fields.append(field)
        return fields


def _add_default(field: dict[str, Any], default: Any) -> None:
    """Avro requires a union's default to have its first type. A default that has no Avro form is left out."""
    is_union = isinstance(field["type"], list)
    branches = field["type"] if is_union else [field["type"]]
    for branch in branches:
        if (found := _default_for(branch, default)) is not _NO_DEFAULT:
            field["default"] = found
            if is_union:
                field["type"] = sorted(branches, key=lambda each: each is not branch)
            return


def _default_for(avro: Any, default: Any) -> Any:
    kind = avro["type"] if isinstance(avro, dict) else avro
    if default is _NO_DEFAULT:  # the model has a factory, which fills the field when an older record is read
        return {"array": [], "map": {}, "null": None}.get(kind, _NO_DEFAULT)
    if isinstance(avro, dict) and "logicalType" in avro:
        return _NO_DEFAULT
    if kind in ("array", "map") and type(default) is (list if kind == "array" else dict):
        inner, items = (avro["items"], default) if kind == "array" else (avro["values"], dict(default).values())
        first = inner[0] if isinstance(inner, list) else inner
        return default if all(_default_for(first, item) is item for item in items) else type(default)()
    accepted = {
        "null": (type(None),), "boolean": (bool,), "long": (int,), "double": (int, float), "string": (str,),
        "enum": (str,), "bytes": (str,) if default == "" else (), "array": (), "map": (),
    }.get(kind, (str, dict))  # fmt: skip
    return default if type(default) in accepted else _NO_DEFAULT
