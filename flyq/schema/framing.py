"""Confluent's framing of a key or value: a zero byte, the schema's id in four bytes, and the payload.

A producer may instead put the prefix in a header, with the byte 1 and the schema's GUID. This module needs none of
the `schema` extra's libraries.
"""

from __future__ import annotations

from collections.abc import Iterable

PREFIX_SIZE = 5
GUID_PREFIX_SIZE = 17
MAX_SCHEMA_ID = 2**31 - 1
HEADER_NAMES = frozenset({"__key_schema_id", "__value_schema_id"})


def schema_id(data: bytes | None) -> int | None:
    """Return the id that `data` begins with, or None. Other binary data can look framed too."""
    if data is None or len(data) < PREFIX_SIZE or data[0] != 0:
        return None
    found = int.from_bytes(data[1:PREFIX_SIZE])
    return found if 0 < found <= MAX_SCHEMA_ID else None


def prefix(schema_id: int) -> bytes:
    return schema_id.to_bytes(PREFIX_SIZE)


def prefix_size(data: bytes) -> int:
    return GUID_PREFIX_SIZE if data[:1] == b"\1" else PREFIX_SIZE


def header_prefix(headers: Iterable[tuple[str, bytes | None]], field: str) -> bytes:
    """Return what a header holds of the framing of the "key" or "value", or b"" if the field has all of it."""
    found = dict(headers).get(f"__{field}_schema_id") or b""
    return found if len(found) >= GUID_PREFIX_SIZE and found[0] == 1 else b""
