"""The classes that a model consists of, and the names by which a schema knows them."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import lru_cache
from typing import Any

import msgspec
from msgspec import inspect

from flyq.schema.values import name_key


def is_message_class(model: Any) -> bool:
    return isinstance(model, type) and hasattr(model, "DESCRIPTOR") and hasattr(model, "FromString")


def is_pydantic_class(model: Any) -> bool:
    return isinstance(model, type) and hasattr(model, "__pydantic_validator__")


def aliases_of(kind: type) -> list[str]:
    """Return a class's `__schema_aliases__`. A subclass is another type, so it does not inherit them."""
    aliases = vars(kind).get("__schema_aliases__", ())
    if not isinstance(aliases, list | tuple) or not all(isinstance(alias, str) for alias in aliases):
        raise TypeError(f"{kind.__name__}.__schema_aliases__ must be a list of names")
    return list(aliases)


def _class_names(kind: type) -> tuple[str, ...]:
    """A derived schema adds the module if two classes have one name."""
    qualified = (f"{kind.__module__}.{name}".replace(".", "_") for name in (kind.__name__, kind.__qualname__))
    return kind.__name__.replace(".", "_"), *aliases_of(kind), *qualified


def _has_name(kind: type, names: tuple[str, ...]) -> bool:
    """Whether a class and a record share a name or an alias. A namespace does not count."""
    return not set(map(name_key, class_names(kind))).isdisjoint(map(name_key, names))


def _attributes(kind: type) -> dict[str, str] | None:
    """Return the attribute for each name that a record may give a field, or None if the class is no model."""
    if issubclass(kind, msgspec.Struct):
        return dict(zip(kind.__struct_encode_fields__, kind.__struct_fields__, strict=True))
    if (declared := getattr(kind, "__pydantic_fields__", getattr(kind, "__dataclass_fields__", None))) is None:
        return None
    found = {name: name for name in declared}
    for use in ("validation_alias", "serialization_alias"):
        found |= {alias: name for name, field in declared.items() if type(alias := getattr(field, use, None)) is str}
    return found


attributes: Callable[[type], dict[str, str] | None] = lru_cache(maxsize=1024)(_attributes)
class_names: Callable[[type], tuple[str, ...]] = lru_cache(maxsize=1024)(_class_names)
has_name: Callable[[type, tuple[str, ...]], bool] = lru_cache(maxsize=4096)(_has_name)


def core_nodes(schema: Mapping[str, Any]) -> Iterator[Mapping[str, Any]]:
    """Yield a pydantic core schema and its parts."""
    yield schema
    for child in core_children(schema):
        yield from core_nodes(child)


def core_children(schema: Mapping[str, Any]) -> Iterator[Mapping[str, Any]]:
    """Yield the direct parts of a core schema. A default and the metadata hold an application's data instead."""
    return _outermost_nodes([part for key, part in schema.items() if key not in ("default", "metadata")])


def _outermost_nodes(parts: Iterable[Any]) -> Iterator[Mapping[str, Any]]:
    for part in parts:
        if isinstance(part, Mapping) and isinstance(part.get("type"), str):
            yield part
        elif isinstance(part, Mapping | list | tuple):
            yield from _outermost_nodes(part.values() if isinstance(part, Mapping) else part)


def msgspec_nodes(model: Any) -> Iterator[Any]:
    """Yield the parts of msgspec's description of a type."""
    seen, pending = set(), [inspect.type_info(model)]
    while pending:
        if isinstance(node := pending.pop(), tuple):
            pending += node
        elif isinstance(node, inspect.Type | inspect.Field) and id(node) not in seen:
            seen.add(id(node))
            yield node
            pending += msgspec.structs.astuple(node)


def classes_of(model: Any) -> list[type]:
    """Return the classes of a model's records and enums."""
    if is_pydantic_class(model):
        from pydantic import TypeAdapter

        found = [node.get("cls") for node in core_nodes(TypeAdapter(model).core_schema)]
    else:
        found = [getattr(node, "cls", None) for node in msgspec_nodes(model)]
    return list(dict.fromkeys(kind for kind in found if isinstance(kind, type)))


def rival_classes(core_schema: Any) -> set[type]:
    """Return the classes between which pydantic chooses by their fields alone."""
    nodes = list(core_nodes(core_schema))
    by_reference = {node["ref"]: node for node in nodes if "ref" in node}

    def class_of(choice: Any) -> Any:
        node = choice[0] if isinstance(choice, tuple) else choice
        while "cls" not in node and (inner := by_reference.get(node.get("schema_ref")) or node.get("schema")):
            node = inner
        return node["cls"] if node["type"] in ("model", "dataclass") else None

    rivals: set[type] = set()
    for node in nodes:
        if node["type"] == "union" and len(classes := set(map(class_of, node["choices"])) - {None}) > 1:
            rivals |= classes
    return rivals
