"""Detects values that would not survive encoding and decoding, and lets pydantic read serialization aliases."""

from __future__ import annotations

import dataclasses
import math
import re
from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping
from datetime import date, datetime
from decimal import Decimal
from functools import lru_cache
from operator import attrgetter
from typing import Any
from uuid import UUID

import msgspec

_MSGPACK_NON_FINITE = re.compile(rb"\xcb[\x7f\xff][\xf0-\xff]")
_LEAVES = frozenset((str, int, bool, bytes, type(None), float, date, datetime, Decimal, UUID))
"""Common types that have no parts."""
_FieldReader = Callable[[Any], tuple[Any, ...]]


def has_non_finite(value: Any) -> bool:
    """Whether a value contains NaN or an infinity."""
    # msgspec cannot encode a pydantic model. A hook for that would hide the fields that msgspec omits inside it.
    if _field_reader(type(value)) is None:
        try:  # searching the encoded bytes is much faster than a traversal
            if not _MSGPACK_NON_FINITE.search(msgspec.msgpack.encode(value)):
                return False
        except (TypeError, OverflowError, ValueError):
            pass
    return _contains_non_finite(value)


def _make_field_reader(kind: Any) -> _FieldReader | None:
    """For a pydantic model, return a function that reads the same values as `parts_of`, but in one call.

    The function raises `AttributeError` if a field has no value, as after `model_construct`.
    """
    if not hasattr(kind, "__pydantic_fields_set__") or issubclass(kind, Mapping):
        return None
    names = list(kind.model_fields)
    return attrgetter(*names, "__pydantic_extra__") if names and all(map(str.isidentifier, names)) else None


_field_reader: Callable[[Any], _FieldReader | None] = lru_cache(maxsize=1024)(_make_field_reader)


def _contains_non_finite(value: Any) -> bool:
    kind = type(value)
    parts: Collection[Any]
    if kind is list or kind is tuple:
        parts = value
    elif kind is dict:
        parts = value.values()
    elif read_fields := _field_reader(kind):
        try:
            parts = read_fields(value)
        except AttributeError:
            parts = (parts_of(value) or {}).values()
    elif isinstance(value, float):
        return not math.isfinite(value)
    else:
        parts = value if isinstance(value, set | frozenset) else (parts_of(value) or {}).values()
    for part in parts:
        if (kind := type(part)) is float:
            if not math.isfinite(part):
                return True
        elif kind not in _LEAVES and _contains_non_finite(part):
            return True
    return False


def parts_of(value: Any) -> Mapping[Any, Any] | None:
    """The fields or elements of a value by name or index, or None if it has none."""
    if isinstance(value, Mapping):
        return value
    if isinstance(value, list | tuple | deque):
        return dict(enumerate(value))
    if isinstance(value, msgspec.Struct):
        return msgspec.structs.asdict(value)
    if dataclasses.is_dataclass(value):
        return {field.name: getattr(value, field.name, None) for field in dataclasses.fields(value)}
    if hasattr(value, "__attrs_attrs__"):
        return {field.name: getattr(value, field.name, None) for field in value.__attrs_attrs__}
    if hasattr(value, "__pydantic_fields_set__"):
        fields = {name: getattr(value, name, None) for name in type(value).model_fields}
        return fields | (value.__pydantic_extra__ or {})
    return None


def check_round_trip(value: Any, data: bytes, decode: Callable[[bytes], Any], aliased: Collection[str] | None) -> None:
    """Raise `ValueError` if decoding `data` changes a secret, a non-finite number or an aliased field of `value`.

    `data` is the encoding of `value`. `aliased` names the fields that have an alias; None means that any field may have
    an alias. Other differences are assumed to be conversions that the value's class makes on purpose. Error messages
    name the field but not its value.
    """
    non_finite = "JSON has no NaN or infinity; use None or codecs.cbor"
    try:
        decoded = decode(data)
    except (ValueError, msgspec.DecodeError) as error:
        reason = non_finite if _contains_non_finite(value) else "check its aliases and secrets"
        raise ValueError(f"the value could not be decoded again: {reason}") from error
    if is_unchanged(value, decoded):
        return
    for path, part in _differences(value, decoded, ("value",)):
        if _is_masked(part) or any(map(_is_masked, path)):
            reason = "pydantic masks secrets; add a field_serializer that reveals it, or use a plain type"
        elif _contains_non_finite(part):
            reason = non_finite
        elif aliased is None or any(name in aliased for name in path[1:]):
            reason = "its alias does not survive encoding"
        else:
            continue
        raise ValueError(f"{'.'.join(map(str, path))} would be decoded as a different value: {reason}")


def _is_masked(part: Any) -> bool:
    if hasattr(part, "get_secret_value"):
        return True
    return any(map(_is_masked, part if isinstance(part, set | frozenset) else (parts_of(part) or {}).values()))


def is_unchanged(value: Any, decoded: Any) -> bool:
    """A fast test that is true only if `_differences` would find none.

    It does not use a model's `==`, which may ignore fields, or compare encodings, in which a UUID equals its text.
    """
    kind = type(value)
    if kind in _LEAVES:
        return bool(value == decoded)
    if kind is not type(decoded):
        return False
    if read_fields := _field_reader(kind):
        try:
            value, decoded = read_fields(value), read_fields(decoded)
        except AttributeError:
            return False
    elif kind is not list and kind is not tuple:
        parts, decoded_parts = (value, decoded) if kind is dict else (parts_of(value), parts_of(decoded))
        if parts is None or decoded_parts is None:
            return not value != decoded  # noqa: SIM202 (the operator that `_differences` uses)
        if list(parts) != list(decoded_parts):
            return False
        value, decoded = list(parts.values()), list(decoded_parts.values())
    if _LEAVES.issuperset(map(type, value)):
        return bool(value == decoded)
    return len(value) == len(decoded) and all(map(is_unchanged, value, decoded))


def _differences(value: Any, decoded: Any, path: tuple[Any, ...]) -> Iterator[tuple[tuple[Any, ...], Any]]:
    original_parts, decoded_parts = parts_of(value), parts_of(decoded)
    if original_parts is None or decoded_parts is None:
        both_nan = value != value and decoded != decoded
        if value != decoded and not both_nan:
            yield path, value
        return
    for name, part in original_parts.items():
        if name in decoded_parts:
            yield from _differences(part, decoded_parts[name], (*path, name))
        else:
            yield (*path, name), part


def pydantic_validator(adapter: Any) -> tuple[Any, set[str] | None]:
    """Return a validator that also accepts serialization aliases, and the aliased fields' names (None if unknown)."""
    from pydantic import PydanticUserError
    from pydantic_core import SchemaValidator

    aliased: set[str] = set()
    try:
        schema = _accept_serialization_aliases(dict(adapter.core_schema), aliased)
    except PydanticUserError:  # a forward reference is not defined yet
        return adapter, None
    if not aliased:
        return adapter, set()
    try:  # do not reuse the validators built into the model classes: they lack the added aliases
        return SchemaValidator(schema, _use_prebuilt=False), aliased
    except TypeError:  # older versions of pydantic
        return SchemaValidator(schema), aliased


def _accept_serialization_aliases(node: Any, aliased: set[str]) -> Any:
    """Copy a core schema, adding the name under which each field is written to the names under which it is read."""
    if type(node) in (list, tuple):
        return type(node)(_accept_serialization_aliases(item, aliased) for item in node)
    if type(node) is not dict:
        return node
    node = {key: _accept_serialization_aliases(item, aliased) for key, item in node.items()}
    if node.get("type") in ("model-fields", "typed-dict"):
        fields = node.get("fields", {})
    elif node.get("type") == "dataclass-args":
        fields = {field["name"]: field for field in node["fields"]}
    else:
        return node
    for name, field in fields.items():
        if field.get("serialization_exclude") or field.get("serialization_exclude_if"):
            continue  # the model excludes this field on purpose
        read = field.get("validation_alias") or name
        paths = [[read]] if isinstance(read, str) else read if isinstance(read[0], list) else [read]
        if (written := [field.get("serialization_alias") or name]) not in paths:
            field["validation_alias"] = [*paths, written]
            aliased.add(name)
    return node
