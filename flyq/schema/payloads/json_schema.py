"""JSON payloads. Only written ones are validated, because Java's serializer by default writes invalid ones too."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import msgspec

from flyq.records.codec_checks import has_non_finite
from flyq.schema import json_text
from flyq.schema.payloads.base import Payloads
from flyq.schema.values import Form

_MAX_NESTING = 200
"""pydantic reads no more."""


class JsonPayloads(Payloads):
    """Without `schema`, which reading does not need, nothing is validated."""

    def __init__(self, schema: Any = None) -> None:
        self._schema = schema

    def decode(self, payload: bytes) -> Any:
        return json_text.decode(payload)

    def encode(self, value: Any) -> bytes:
        """A `Decimal` is written as a number, or as a string if the schema demands that."""
        payload = json_text.encode(value)
        if b"null" in payload and has_non_finite(value):
            raise ValueError("JSON has no NaN or infinity")
        try:
            return self.validated(payload)
        except ValueError:
            with suppress(ValueError):
                return self.validated(msgspec.json.encode(value))
            raise

    def validated(self, payload: bytes) -> bytes:
        return self._checked(payload, json_text.decode(payload))

    def _checked(self, payload: bytes, document: Any) -> bytes:
        if type(document) in (dict, list) and payload.count(b"[") + payload.count(b"{") > _MAX_NESTING:
            _check_nesting(document)
        if self._schema is not None and not (validator := self._schema.validator).is_valid(document):
            error = next(validator.iter_errors(document))
            path = ".".join(map(str, error.instance_path))
            raise ValueError(f"{path}: {error.message}" if path else error.message)
        return payload

    def _to_json(self, payload: bytes, form: Form) -> Any:
        return msgspec.json.decode(payload)

    def _to_json_text(self, payload: bytes) -> bytes:
        return json_text.compact(payload)

    def _from_json(self, document: Any) -> bytes:
        return self.validated(json_text.encode(document))

    def _parse_json(self, text: bytes) -> Any:
        return json_text.decode(text)

    def _from_json_text(self, text: bytes, document: Any) -> bytes:
        return self._checked(json_text.compact(text), document)


def _check_nesting(document: Any) -> None:
    level = [document]
    for _ in range(_MAX_NESTING):
        children = (child for value in level for child in (value.values() if type(value) is dict else value))
        if not (level := [child for child in children if type(child) in (dict, list)]):
            return
    raise ValueError(f"the data is nested more than {_MAX_NESTING} levels deep")
