"""Parses the schema types and compatibility levels that users give in options and files."""

from __future__ import annotations

from flyq.model.errors import UsageError
from flyq.model.nearest import did_you_mean
from flyq.schema.definition import Compatibility, SchemaType

TYPES = tuple(kind.lower() for kind in SchemaType)


def parse_type(text: str) -> SchemaType:
    """Return the type with this name, in any case. Raises `UsageError`."""
    if text.lower() not in TYPES:
        raise UsageError(f"type must be {', '.join(TYPES)}, not {text[:80]!r}")
    return SchemaType(text.upper())


def parse_level(text: str) -> Compatibility:
    """Return the compatibility level with this name, in any case. Raises `UsageError`."""
    name = text.upper().replace("-", "_")
    if name not in Compatibility.__members__:
        raise UsageError(f"unknown compatibility level {text[:80]!r}{did_you_mean(name, Compatibility.__members__)}")
    return Compatibility(name)
