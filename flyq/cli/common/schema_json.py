"""The codec with which commands print records that have a schema. `flyq produce` writes its JSON back unchanged."""

from __future__ import annotations

from functools import lru_cache
from typing import Any, NamedTuple

from flyq.codecs import SchemaCodec
from flyq.model.errors import SchemaMismatch
from flyq.registry.writing import key_texts
from flyq.schema import framing
from flyq.schema.definition import SchemaType
from flyq.schema.models import Decode, Plain
from flyq.schema.payloads.base import Payloads

_ANY_PREFIX = framing.prefix(1)


class SchemaJson(NamedTuple):
    """A key or value as JSON, and its schema."""

    text: bytes
    payloads: Payloads

    def is_key(self, typed: bytes) -> bool:
        """Return whether `flyq produce` would write this key for `typed`, if it used the same schema."""
        return self.text == _printed_key(self.payloads, typed)


@lru_cache(maxsize=1_024)
def _printed_key(payloads: Payloads, typed: bytes) -> bytes | None:
    for text in key_texts(typed):
        try:
            return payloads.to_json_text(_ANY_PREFIX + payloads.from_json_text(text))
        except SchemaMismatch:
            continue
    return None


class _AsJson(Plain):
    def decoder(self, kind: SchemaType, payloads: Any, own: Any) -> Decode:
        return lambda payload: SchemaJson(payloads.to_json_text(_ANY_PREFIX + payload), payloads)


def json_codec() -> SchemaCodec[SchemaJson]:
    return SchemaCodec(_AsJson(), None, subject="", register=False, registry="", ssl=None)
