"""Avro schemas. fastavro parses them for reading and writing, and the `avro` library for comparing."""

from __future__ import annotations

from functools import cached_property
from types import ModuleType
from typing import Any, Self

import fastavro
from fastavro.schema import SchemaParseException, UnknownType

from flyq.model.errors import InvalidSchema
from flyq.schema.definition import Definition
from flyq.schema.formats import avro_spelling
from flyq.schema.formats.base import ParsedSchema, cause, compact_json, digest, load_json, missing_extra

_MALFORMED = (SchemaParseException, LookupError, TypeError, ValueError, AttributeError)  # fastavro assumes the shape


class AvroSchema(ParsedSchema):
    """An Avro schema.

    Attributes:
        parsed: fastavro's form of it, which includes the types that it refers to.
    """

    def __init__(self, definition: Definition) -> None:
        self._source = definition.text
        named: dict[str, Any] = {}
        for name, text in definition.imports:
            _parse(_load(text, f"the reference {name!r}"), named)
        own = _parse(_load(definition.text, "the schema"), named)
        self._document = _self_contained(own, named, set())
        self.parsed: Any = _parse(self._document, {})

    @cached_property
    def identity(self) -> str:
        return digest("avro", avro_spelling.canonical(self._document))

    @property
    def text(self) -> str:
        return compact_json(self._source)

    def check_new(self) -> None:
        _parse(self._document, {}, check_defaults=True)
        _changes().load(self._document, check_names=True)

    def problems_reading(self, writer: Self) -> list[str]:
        problems: list[str] = _changes().problems(self._comparable, writer._comparable)
        return problems

    @cached_property
    def _comparable(self) -> Any:
        return _changes().load(self._document)


def _changes() -> ModuleType:
    """Import the `avro` library, which readers and writers do not need."""
    try:
        from flyq.schema.formats import avro_changes
    except ImportError as error:
        raise missing_extra(error) from None
    return avro_changes


def _load(text: str, what: str) -> Any:
    document = load_json(text, what)
    avro_spelling.ignore_invalid_decimals(document)
    return document


def _parse(document: Any, named: dict[str, Any], *, check_defaults: bool = False) -> Any:
    try:
        # `_force`, because a schema could claim to be parsed already.
        return fastavro.parse_schema(document, named, _force=True, _ignore_default_error=not check_defaults)
    except UnknownType as error:
        raise InvalidSchema(f"an Avro type is neither defined nor among the references: {cause(error)}") from None
    except _MALFORMED as error:
        raise InvalidSchema(f"the schema is not valid Avro: {cause(error)}") from None


def _self_contained(schema: Any, named: dict[str, Any], defined: set[str]) -> Any:
    """Return a parsed schema as JSON that defines each named type where it is first used."""
    if isinstance(schema, list):
        return [_self_contained(branch, named, defined) for branch in schema]
    if isinstance(schema, str):
        return _self_contained(named[schema], named, defined) if schema in named else schema
    result = {key: value for key, value in schema.items() if key not in ("__fastavro_parsed", "__named_schemas")}
    if result["type"] in ("record", "error", "enum", "fixed"):
        if result["name"] in defined:
            return result["name"]
        defined.add(result["name"])
        if "." not in result["name"]:
            result["namespace"] = ""  # otherwise, it would inherit that of the enclosing record
    if result["type"] in ("record", "error"):
        fields = result["fields"]
        result["fields"] = [{**field, "type": _self_contained(field["type"], named, defined)} for field in fields]
    elif result["type"] in ("array", "map"):
        key = "items" if result["type"] == "array" else "values"
        result[key] = _self_contained(result[key], named, defined)
    return result["type"] if len(result) == 1 else result
