"""What a dump says about a key or value besides its bytes: the schema's fingerprint, and the decoded form. No I/O."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from contextlib import suppress
from functools import lru_cache
from typing import Any, NamedTuple

import msgspec

from flyq.model import cbor
from flyq.model.errors import FlyqError, SchemaMismatch, UsageError
from flyq.schema import framing, json_text
from flyq.schema.definition import Definition

FIELDS = ("key", "value")
NOTE_NAMES = frozenset(
    {"decoded", "decoded_key", "decoded_value", "key_schema", "value_schema", "key_digest", "value_digest"}
)
"""`decoded` is from the HTTP API, and the others are from the commands."""


class Note(NamedTuple):
    """`decoded` is JSON. With `replaces`, the record has only that, because the user has removed the bytes."""

    decoded: bytes | None = None
    fingerprint: str = ""
    digest: str = ""
    replaces: bool = False

    def is_unedited(self, data: bytes) -> bool:
        """Return whether the record shows, without any schema, that the decoded form belongs to the bytes."""
        if self.decoded is None:
            return True
        return (bool(self.digest) and self.digest == digest(data, self.decoded)) or _is_plain_form(data, self.decoded)


NO_NOTE = Note()


class _Shown(msgspec.Struct):
    """A field of the HTTP API's `decoded`."""

    json: str | None = None
    cut: int | None = None
    fingerprint: str = ""


@lru_cache(maxsize=4_096)
def fingerprint(schema: Definition) -> str:
    """Identify a schema by its text and that of its references, so that it has the same name in every cluster.

    Dumps store this, so it must never change.
    """
    hashed = hashlib.sha256()
    for part in (schema.type.value, schema.text, *(part for used in sorted(schema.imports) for part in used)):
        data = part.encode("utf-8", "surrogatepass")
        hashed.update(len(data).to_bytes(4) + data)
    return hashed.hexdigest()[:32]


def digest(data: bytes, decoded: bytes) -> str:
    """Tie bytes to the JSON that a user's codec made of them, because a later load cannot run that codec.

    Dumps store this, so it must never change.
    """
    with suppress(ValueError, RecursionError, msgspec.DecodeError):
        decoded = msgspec.json.encode(_decode_normalized(decoded), order="sorted")
    return hashlib.sha256(len(data).to_bytes(4) + data + decoded).hexdigest()[:16]


def _normalized(text: str) -> float | int:
    return int(number) if (number := float(text)).is_integer() else number


_decode_normalized = msgspec.json.Decoder(float_hook=_normalized).decode


def read_notes(record: Mapping[str, msgspec.Raw]) -> dict[str, Note]:
    """Return the notes in the fields of a JSON record, for its "key" and "value". Raises `UsageError`."""
    notes = {}
    try:
        shown = msgspec.json.decode(record.get("decoded", b"null"), type=dict[str, _Shown] | None) or {}
        for field in FIELDS:
            name, tie = (_text(record.get(f"{field}_{suffix}")) for suffix in ("schema", "digest"))
            decoded = bytes(record[f"decoded_{field}"]) if f"decoded_{field}" in record else None
            if (entry := shown.get(field)) is not None:
                if decoded is not None:
                    raise UsageError(f'has both "decoded" and "decoded_{field}"')
                decoded = None if entry.json is None or entry.cut else entry.json.encode()
                name = name or entry.fingerprint
            if decoded is not None or name:
                notes[field] = Note(decoded, name, tie, replaces=decoded is not None and field not in record)
    except (msgspec.DecodeError, UnicodeError) as error:
        raise UsageError(f"has an invalid decoded form, schema or digest: {error}") from None
    return notes


def _text(field: msgspec.Raw | None) -> str:
    return msgspec.json.decode(field or b"null", type=str | None) or ""


def json_payload(data: bytes) -> bytes:
    """Return framed JSON on one line. That needs neither its schema nor the `schema` extra. Raises `SchemaMismatch`."""
    try:
        return json_text.compact(data[framing.prefix_size(data) :])
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise SchemaMismatch(f"the bytes do not match their schema: {error}") from None


def is_key(decoded: bytes, typed: bytes) -> bool:
    """Return whether a user has typed a key's JSON. A string needs no quotes."""
    if decoded.startswith(b'"'):
        with suppress(ValueError, msgspec.DecodeError):
            if msgspec.json.decode(decoded).encode() == typed:
                return True
    return is_same_json(decoded, typed)


def is_same_json(left: bytes, right: bytes) -> bool:
    """Compare JSON as tools such as jq preserve it: without its spaces, escapes, order of fields or trailing zeros."""
    if left == right:
        return True
    with suppress(ValueError, RecursionError, ArithmeticError, msgspec.DecodeError):
        return is_same_value(json_text.decode_exactly(left), json_text.decode_exactly(right))
    return False


def is_same_value(left: Any, right: Any) -> bool:
    """Like `is_same_json`, for parsed JSON."""
    if isinstance(left, dict) and isinstance(right, dict):
        return left.keys() == right.keys() and all(is_same_value(item, right[name]) for name, item in left.items())
    if isinstance(left, list) and isinstance(right, list):
        return len(left) == len(right) and all(map(is_same_value, left, right))
    return isinstance(left, bool) == isinstance(right, bool) and bool(left == right)


def _is_plain_form(data: bytes, decoded: bytes) -> bool:
    """Return whether one of the codecs json, text and cbor reads `data` as the JSON `decoded`."""
    if is_same_json(data, decoded):
        return True
    with suppress(UnicodeDecodeError):
        if is_same_json(msgspec.json.encode(data.decode()), decoded):
            return True
    with suppress(FlyqError, TypeError, ValueError):
        return is_same_json(msgspec.json.encode(cbor.decode(data)), decoded)
    return False
