"""Translates a model's JSON Schema to Avro."""

from __future__ import annotations

import re
from typing import Any

from flyq.schema.model_classes import aliases_of, has_name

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
_DEFAULT_CLASSES = {"null": (type(None),), "boolean": (bool,), "long": (int,), "double": (int, float), "string": (str,)}
_NO_DEFAULT = object()


class AvroTranslation:
    """`classes` give their aliases, and `notes` gets the reason for each type that is not the usual one."""

    def __init__(self, definitions: dict[str, Any], classes: list[type], notes: list[str]) -> None:
        self._definitions, self._classes, self._notes = definitions, classes, notes
        self._written: dict[str, Any] = {}

    def type_of(self, schema: Any, name: str, path: str = "") -> Any:
        """`name` is for a record or enum. Raises `ValueError`, naming the field."""
        schema = schema if isinstance(schema, dict) else {}
        kind = schema.get("type")
        if "$ref" in schema:
            name = schema["$ref"].rpartition("/")[2]
            return self.type_of(self._definitions[name], name, path)
        if branches := schema.get("anyOf") or schema.get("oneOf"):
            return self._union(branches, path)
        if kind == "string" and name and "enum" in schema:
            return self._enum(name, schema["enum"])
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
        written = self._written[name] = {"name": name}
        owners = [kind for kind in self._classes if has_name(kind, (name,))]
        if len(owners) == 1 and (aliases := aliases_of(owners[0])):
            written["aliases"] = aliases
        written.update(content())
        return written

    def _enum(self, name: str, symbols: list[str]) -> Any:
        for symbol in symbols:
            if not _AVRO_NAME.fullmatch(symbol):
                self._notes.append(f"{name} is a string instead of an enum, because {symbol!r} is not a name in Avro")
                return "string"
        return self._named(name, lambda: {"type": "enum", "symbols": symbols})

    def _union(self, branches: list[Any], path: str) -> Any:
        types: list[Any] = []
        for branch in branches:
            found = self.type_of(branch, "", path)
            types += [each for each in (found if isinstance(found, list) else [found]) if each not in types]
        # Avro allows each underlying type only once.
        if "long" in types:
            types = [each for each in types if not _is_timestamp(each)] + (
                ["string"] if "string" not in types and any(map(_is_timestamp, types)) else []
            )
        unnamed = [each["type"] for each in types if isinstance(each, dict) and "name" not in each]
        if len(set(unnamed)) < len(unnamed):
            raise ValueError(f"Avro has no type for {path}, because a union can have only one list, dict or timestamp")
        return types[0] if len(types) == 1 else sorted(types, key=lambda each: each != "null")

    def _fields(self, schema: dict[str, Any], path: str) -> list[dict[str, Any]]:
        fields = []
        for name, part in schema["properties"].items():
            if not _AVRO_NAME.fullmatch(name):
                raise ValueError(f"{name!r} is not a name in Avro, which allows only letters, digits and underscores")
            field = {"name": name, "type": self.type_of(part, "", f"{path}.{name}".lstrip("."))}
            if name not in schema["required"]:
                self._add_default(field, part.get("default", _NO_DEFAULT))
            fields.append(field)
        return fields

    def _add_default(self, field: dict[str, Any], default: Any) -> None:
        """Avro requires a union's default to have its first type. A default that has no Avro form is left out."""
        is_union = isinstance(field["type"], list)
        branches = field["type"] if is_union else [field["type"]]
        for branch in branches:
            if (found := self._default_for(branch, default)) is not _NO_DEFAULT:
                field["default"] = found
                if is_union:
                    field["type"] = sorted(branches, key=lambda each: each is not branch)
                return

    def _default_for(self, avro: Any, default: Any) -> Any:
        kind = avro["type"] if isinstance(avro, dict) else avro
        if default is _NO_DEFAULT:  # the model has a factory, which fills the field when an older record is read
            return {"array": [], "map": {}, "null": None}.get(kind, _NO_DEFAULT)
        if self._fits(avro, default):
            return default
        return type(default)() if (kind, type(default)) in (("array", list), ("map", dict)) else _NO_DEFAULT

    def _fits(self, avro: Any, default: Any) -> bool:
        """Whether the model's JSON for a value means the same as a default in Avro."""
        if isinstance(avro, list):
            return self._fits(avro[0], default)
        schema = avro if isinstance(avro, dict) else self._written.get(avro, {"type": avro})
        match schema.get("type"), default:  # a record that is still being translated has no type
            case "array", list():
                return all(self._fits(schema["items"], item) for item in default)
            case "map", dict():
                return all(self._fits(schema["values"], item) for item in default.values())
            case "record", dict():
                return default.keys() <= {field["name"] for field in schema["fields"]} and all(
                    self._fits(field["type"], default[field["name"]])
                    if field["name"] in default
                    else "default" in field
                    for field in schema["fields"]
                )
            case "enum", str():
                return default in schema["symbols"]
            case "bytes", "":
                return True
        return "logicalType" not in schema and type(default) in _DEFAULT_CLASSES.get(schema.get("type", ""), ())


def _is_timestamp(avro: Any) -> bool:
    return isinstance(avro, dict) and avro["type"] == "long"
