"""Keeps the class of a model's value in a union. pydantic chooses the first class whose fields the data fits."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Mapping
from datetime import date
from enum import Enum
from itertools import repeat
from typing import Any

from flyq.records.codec_checks import is_unchanged, parts_of
from flyq.schema.model_classes import attributes, class_names, has_name
from flyq.schema.values import Mismatch, NamedDict, NamedText, named_dict, within

_CONTAINERS = (dict, list, tuple, set, frozenset)


def name_parts(visited: set[str], value: Any, data: Any) -> Any:
    """Return `data`, the plain form of `value`, in which records, maps and symbols have the names of their classes.

    Of a model's fields, only those in `visited` are changed.
    """
    kind = type(value)
    if type(data) is kind and kind not in _CONTAINERS:
        return data
    if (fields := attributes(kind)) is not None and _is_root(kind, fields):
        return name_parts(visited, value.root, data)
    if isinstance(data, dict) and fields is not None:
        named = named_dict(data, class_names(kind))
        for name in visited.intersection(data):
            named[name] = name_parts(visited, getattr(value, fields.get(name, ""), None), data[name])
        return named
    if isinstance(data, list | tuple):
        items = _same_length(value if isinstance(value, list | tuple | deque) else (), data)
        return list(map(name_parts, repeat(visited), items, data))
    if isinstance(data, str) and isinstance(value, Enum):
        text = NamedText(data)
        text.names = class_names(kind)
        return text
    if isinstance(data, dict) and isinstance(value, Mapping):
        items = map(name_parts, repeat(visited), _same_length(value.values(), data), data.values())
        return named_dict(zip(data, items, strict=True), ("map",))
    return data


def _same_length(items: Any, data: Any) -> Any:
    """A model's own serializer can change a value's shape. Its parts then have no known class."""
    return items if len(items) == len(data) else [None] * len(data)


class NameCheck:
    """Raises `Mismatch` if a record has become a class of another name, where there was a choice.

    Args:
        rivals: The classes between which the model chooses.
        fields: The names of the fields that may contain a `NamedDict`.
    """

    def __init__(self, rivals: Collection[type], fields: Collection[str]) -> None:
        self._rivals, self._fields = rivals, fields

    def check(self, data: Any, value: Any) -> None:
        kind = type(value)
        if not isinstance(data, dict) or (fields := attributes(kind)) is None or _is_root(kind, fields):
            self._check_items(data, value)
            return
        if type(data) is NamedDict and (data.is_choice or kind in self._rivals) and not has_name(kind, data.names):
            raise Mismatch(other_type(data.names[0], kind))
        for name in data:
            if name in self._fields and name in fields:
                try:
                    self.check(data[name], getattr(value, fields[name], None))
                except Mismatch as error:
                    raise within(name, error) from None

    def _check_items(self, data: Any, value: Any) -> None:
        if getattr(type(value), "__pydantic_root_model__", False):
            self.check(data, value.root)
        elif isinstance(data, list) and isinstance(value, set | frozenset):
            for part in data:  # a set has no order, so any element of the right class will do
                if isinstance(part, NamedDict) and not any(has_name(type(item), part.names) for item in value):
                    self.check(part, next(iter(value), None))
        elif isinstance(data, list) and isinstance(value, Collection):
            for part, item in zip(data, value, strict=False):
                self.check(part, item)
        elif isinstance(data, dict) and isinstance(value, Mapping):
            self._check_items(list(data.values()), list(value.values()))


def _is_root(kind: type, fields: Collection[str]) -> bool:
    return "root" in fields and getattr(kind, "__pydantic_root_model__", False)


def other_type(name: str, kind: type) -> str:
    advice = f'if they are the same, give the class __schema_aliases__ = ["{name}"]'
    return f"the record's type is {name}, not {kind.__name__}; {advice}"


def with_instances(data: Any, validators: Mapping[type, Callable[[Any], Any]]) -> Any:
    """Return `data` with an instance for each record that has the name of one of these classes."""
    if isinstance(data, list):
        return [with_instances(item, validators) for item in data]
    if not isinstance(data, dict):
        return data
    parts = {name: with_instances(part, validators) for name, part in data.items()}
    kinds = [kind for kind in validators if has_name(kind, data.names)] if isinstance(data, NamedDict) else []
    return validators[kinds[0]](parts) if len(kinds) == 1 else parts


def check_classes(value: Any, decoded: Any, has_untyped_fields: bool, path: str = "value") -> None:
    """Raise `ValueError` if a part of `value` is read as another type.

    With `has_untyped_fields`, an object may become its JSON form, as it does in a field of the type `Any`.
    """
    if is_unchanged(value, decoded):
        return
    if _is_other_type(value, decoded, has_untyped_fields):
        raise ValueError(
            f"{path} is {type(value).__name__}, but would be read as {type(decoded).__name__}; "
            "make the union's types differ, for example by a Literal field in each class"
        )
    decoded_parts = parts_of(decoded) or {}
    for name, part in (parts_of(value) or {}).items():
        if part is not None and (decoded_part := decoded_parts.get(name)) is not None:
            check_classes(part, decoded_part, has_untyped_fields, f"{path}.{name}")


def _is_other_type(value: Any, decoded: Any, has_untyped_fields: bool) -> bool:
    if type(value) is type(decoded):
        return False
    if attributes(type(decoded)) is not None or isinstance(decoded, date):
        return not isinstance(value, type(decoded))
    if isinstance(value, _CONTAINERS) and isinstance(decoded, _CONTAINERS):
        return False
    return not has_untyped_fields and bool(value != decoded)
