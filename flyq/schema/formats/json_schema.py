"""JSON Schemas. One without `$schema` is draft 7, as in Confluent's registry and serializers."""

from __future__ import annotations

import posixpath
from functools import cached_property, partial
from typing import Any, Self
from urllib.parse import unquote

import jsonschema_rs

from flyq.model.errors import InvalidSchema
from flyq.schema.definition import Definition
from flyq.schema.formats import json_changes
from flyq.schema.formats.base import ParsedSchema, cause, compact_json, digest, load_json

_DRAFT_7 = "http://json-schema.org/draft-07/schema#"
_BASE_URI = "registry:/"


class JsonSchema(ParsedSchema):
    """A JSON Schema. Reading needs none of its keywords, so they are checked only when they are used."""

    def __init__(self, definition: Definition) -> None:
        self._source = definition.text
        self._document = _load(definition.text, "the schema")
        self._imports = {name: _load(text, f"the reference {name!r}") for name, text in definition.imports}

    @cached_property
    def validator(self) -> Any:
        """Checks JSON values. Its errors do not quote them. Raises `InvalidSchema`."""
        try:
            return jsonschema_rs.validator_for(
                self._document, retriever=self._retrieve, base_uri=_BASE_URI, mask="the value"
            )
        except (ValueError, jsonschema_rs.ReferencingError) as error:
            pointer = "".join(f"/{part}" for part in getattr(error, "instance_path", ()))
            reason = cause(ValueError(str(error).partition("\n\n")[0])) + (f" (at {pointer})" if pointer else "")
            raise InvalidSchema(f"the schema is not a valid JSON Schema: {reason}") from None

    @cached_property
    def identity(self) -> str:
        return digest("json", self._document, self._imports)

    @property
    def text(self) -> str:
        return compact_json(self._source)

    def check_new(self) -> None:
        _ = self.validator

    def problems_reading(self, writer: Self) -> list[str]:
        self.check_new()
        writer.check_new()
        try:
            return json_changes.problems(self._canonical, writer._canonical)
        except ValueError as error:  # includes the library's errors for what it cannot compare
            raise InvalidSchema(cause(error)) from None

    @cached_property
    def _canonical(self) -> jsonschema_rs.CanonicalSchema:
        # Not every draft requires a validator to check `format`, but applications parse the value by it.
        canonicalize: Any = partial(jsonschema_rs.canonicalize, validate_formats=True, ignore_unknown_formats=True)
        schema: jsonschema_rs.CanonicalSchema = canonicalize(
            self._document, retriever=self._retrieve, base_uri=_BASE_URI
        )
        if self._imports:  # the library compares two versions of a reference only as parts of their documents
            schema = canonicalize(schema.to_json_schema(), offline=True)
        return schema

    def _retrieve(self, uri: str) -> Any:
        """Return the reference that a resolved `$ref` ends with. The library thus opens no file or URL."""
        for name in sorted(self._imports, key=len, reverse=True):
            relative = posixpath.normpath(f"/{name.removesuffix('#')}")
            if uri == name.removesuffix("#") or unquote(uri).endswith(unquote(relative)):
                return self._imports[name]
        raise LookupError("it is not among the schema's references")


def _load(text: str, what: str) -> Any:
    document = load_json(text, what)
    if not isinstance(document, dict | bool):
        raise InvalidSchema(f"{what} is not a JSON Schema, which is an object")
    return {"$schema": _DRAFT_7, **document} if isinstance(document, dict) else document
