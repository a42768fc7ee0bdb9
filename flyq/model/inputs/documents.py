"""Checks the shape of the values in the TOML, YAML and JSON files that users write.

Errors are `UsageError`s. They name a value's type but never quote it, because it may be a misplaced secret.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection
from typing import Any

from flyq.model.errors import UsageError
from flyq.model.inputs.text import decode_text
from flyq.model.nearest import did_you_mean

_TYPE_NAMES = {dict: "a table", list: "a list", str: "text", bool: "true or false", type(None): "null"}


def parse_json(data: bytes, path: str) -> object:
    """Parse JSON, refusing a repeated key instead of silently using its last value."""

    def unique(pairs: list[tuple[str, object]]) -> dict[str, object]:
        found: dict[str, object] = {}
        for key, value in pairs:
            if key in found:
                raise UsageError(f"{path} has the key {key[:100]!r} twice in one object")
            found[key] = value
        return found

    try:
        return json.loads(decode_text(data, path), object_pairs_hook=unique)
    except (ValueError, RecursionError) as error:
        raise UsageError(f"{path} is not valid JSON: {error}") from None


def wrong_type(what: str, expected: str, value: object) -> UsageError:
    found = "a number" if type(value) in (int, float) else _TYPE_NAMES.get(type(value), "a date or time")
    return UsageError(f"{what} must be {expected}, not {found}")


def table(value: object, what: str, keys: Collection[str] | None = None) -> dict[str, Any]:
    """Return a table, which may have only `keys`. Null counts as empty, because templates write null for that."""
    if value is None:
        return {}
    if not isinstance(value, dict):
        raise wrong_type(what, "a table (an object in JSON)", value)
    for key in value:
        if keys is not None and key not in keys:
            raise UsageError(f"unknown key {key[:100]!r}{did_you_mean(key, keys)}")
    return value


def integer(value: object, what: str, low: int, high: int) -> int:
    """Return a whole number, which templates may have written as `3.0` or `"3"`."""
    if isinstance(value, str) and (match := re.fullmatch(r"\s*(-?[0-9]{1,19})(\.0)?\s*", value)):
        value = int(match[1])
    if isinstance(value, float) and value.is_integer():
        value = int(value)
    if type(value) is not int or not low <= value <= high:
        raise UsageError(f"{what} must be a whole number from {low} to {high}")
    return value
