"""Confluent's digest of a schema, which names it in record headers. Its topic need not store the digest."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator
from typing import Any

import msgspec

from flyq.schema.definition import Reference


class _Metadata(msgspec.Struct):
    tags: dict[str, set[str]] | None = None
    properties: dict[str, str] | None = None
    sensitive: set[str] | None = None


class _Rule(msgspec.Struct, rename="camel"):
    name: str | None = None
    doc: str | None = None
    kind: str | None = None
    mode: str | None = None
    type: str | None = None
    tags: set[str] | None = None
    params: dict[str, str] | None = None
    expr: str | None = None
    on_success: str | None = None
    on_failure: str | None = None
    disabled: bool = False


class _RuleSet(msgspec.Struct, rename="camel"):
    migration_rules: list[_Rule] | None = None
    domain_rules: list[_Rule] | None = None
    encoding_rules: list[_Rule] | None = None


def content_digest(schema: str, references: Iterable[Reference], metadata: Any, rule_set: Any) -> bytes:
    """Return the 16 bytes of a GUID. Raises `OverflowError` for a reference's version beyond 32 bits."""
    digest = hashlib.md5(schema.encode(), usedforsecurity=False)
    for reference in references:
        digest.update((reference.name + reference.subject).encode() + reference.version.to_bytes(4, signed=True))
    for value, kind in ((metadata, _Metadata), (rule_set, _RuleSet)):
        if value is not None:
            try:
                digest.update(b"\1" + "".join(_texts(msgspec.convert(value, kind))).encode())
            except msgspec.ValidationError:
                continue  # not from Confluent's registry, so no record has its GUID
    return digest.digest()


def _texts(value: Any) -> Iterator[str]:
    """Yield what Confluent hashes: fields in their order above, and sets and maps in Java's order of strings."""
    if isinstance(value, str):
        yield value
    elif value is True:
        yield "\1"
    elif isinstance(value, msgspec.Struct):
        yield from _texts(list(msgspec.structs.astuple(value)))
    elif isinstance(value, list):
        for item in value:
            yield from _texts(item)
    elif isinstance(value, set | dict):
        for key in sorted(value, key=lambda text: text.encode("utf-16-be")):
            yield key
            yield from _texts(value[key] if isinstance(value, dict) else None)
