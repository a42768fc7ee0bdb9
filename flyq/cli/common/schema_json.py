"""The codec with which commands print records that have a schema. `flyq produce` writes its JSON back unchanged."""

from __future__ import annotations

from functools import cache, lru_cache
from typing import Any, NamedTuple

from flyq.codecs import SchemaCodec
from flyq.model.errors import SchemaMismatch, UsageError
from flyq.registry.field_condition import Speller
from flyq.schema import framing
from flyq.schema.definition import SchemaType
from flyq.schema.models import Decode, Plain
from flyq.schema.payloads.base import Payloads
from flyq.schema.payloads.json_schema import JsonPayloads

_ANY_PREFIX = framing.prefix(1)


class SchemaJson(NamedTuple):
    """A key or value as JSON, and its schema."""

    text: bytes
    payloads: Payloads

    @property
    def speller(self) -> Speller | None:
        return None if isinstance(self.payloads, JsonPayloads) else _speller(self.payloads)


@lru_cache(maxsize=1_024)
def _speller(payloads: Payloads) -> Speller:
    @cache
    def spell(text: bytes) -> bytes | None:
        try:
            return payloads.to_json_text(_ANY_PREFIX + payloads.from_json_text(text))
        except (SchemaMismatch, UsageError):
            return None

    return spell


class _AsJson(Plain):
    def decoder(self, kind: SchemaType, payloads: Any, own: Any) -> Decode:
        return lambda payload: SchemaJson(payloads.to_json_text(_ANY_PREFIX + payload), payloads)


def json_codec() -> SchemaCodec[SchemaJson]:
    return SchemaCodec(_AsJson(), None, subject="", register=False, registry="", ssl=None)
