"""JSON payloads. Only written ones are validated, because Java's serializer by default writes invalid ones too."""

from __future__ import annotations

from typing import Any

import msgspec

from flyq.records.codec_checks import has_non_finite
from flyq.schema.payloads.base import Payloads


class JsonPayloads(Payloads):
    def __init__(self, schema: Any) -> None:
        self._validator = schema.validator

    def decode(self, payload: bytes) -> Any:
        return msgspec.json.decode(payload)

    def encode(self, value: Any) -> bytes:
        payload = msgspec.json.encode(value)
        if b"null" in payload and has_non_finite(value):
            raise ValueError("JSON has no NaN or infinity")
        return self.validated(payload)

    def validated(self, payload: bytes) -> bytes:
        document = msgspec.json.decode(payload)
        if not self._validator.is_valid(document):
            error = next(self._validator.iter_errors(document))
            path = ".".join(map(str, error.instance_path))
            raise ValueError(f"{path}: {error.message}" if path else error.message)
        return payload

    def _to_json(self, payload: bytes) -> Any:
        return self.decode(payload)

    def _from_json(self, document: Any) -> bytes:
        return self.encode(document)
