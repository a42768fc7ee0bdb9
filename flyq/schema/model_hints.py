"""Finds what Avro's reader must know about a model. A field's name stands for that field in each of its classes."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping
from typing import Annotated, Any, Literal, NamedTuple, get_args, get_origin

from msgspec import inspect

from flyq.schema.model_classes import class_names, classes_of, core_nodes, is_pydantic_class, msgspec_nodes
from flyq.schema.model_unions import Member, core_fields
from flyq.schema.values import name_key


class ModelHints(NamedTuple):
    """The defaults are for dicts.

    Attributes:
        rivals: The `name_key` of each class that shares a union with another.
        integers: The fields that take a time as its number.
        tags: For each field whose classes differ by a constant field, the name of that.
        members: For each field that holds only classes, these.
    """

    rivals: frozenset[str] = frozenset()
    integers: frozenset[str] = frozenset()
    tags: Mapping[str, str] = {}
    members: Mapping[str, list[Member]] = {}


def hints_for(model: Any, rivals: Collection[type]) -> ModelHints:
    kinds: dict[str, set[str]] = defaultdict(set)
    tags: dict[str, set[str | None]] = defaultdict(set)
    if is_pydantic_class(model):
        for name, found in _pydantic_kinds(model):
            kinds[name] |= found
        for name, tag in _pydantic_tags(model):
            tags[name].add(tag)
    else:
        for field in (node for node in msgspec_nodes(model) if isinstance(node, inspect.Field)):
            leaves = list(_msgspec_leaves(field.type))
            kinds[field.encode_name] |= {type(leaf).__name__.removesuffix("Type").lower() for leaf in leaves}
            tags[field.encode_name] |= {getattr(leaf, "tag_field", None) for leaf in leaves if hasattr(leaf, "fields")}
    return ModelHints(
        frozenset(name_key(name) for kind in rivals for name in class_names(kind)),
        frozenset(
            name for name, found in kinds.items() if "int" in found and not found & {"datetime", "date", "time", "any"}
        ),
        {name: tag for name, found in tags.items() if len(found) == 1 for tag in found if tag},
    )


def _msgspec_leaves(node: Any) -> Iterator[Any]:
    """Yield the types within a field's unions, lists and dicts."""
    inner = [getattr(node, name) for name in ("type", "item_type", "value_type") if hasattr(node, name)]
    if not (inner := [*inner, *getattr(node, "types", ())]):
        yield node
    for part in inner:
        yield from _msgspec_leaves(part)


def _pydantic_kinds(model: Any) -> Iterator[tuple[str, set[str]]]:
    from pydantic import TypeAdapter

    for node in core_nodes(TypeAdapter(model).core_schema):
        for name, field in core_fields(node).items():
            yield field.get("serialization_alias") or name, {each["type"] for each in core_nodes(field)}


def _pydantic_tags(model: Any) -> Iterator[tuple[str, str | None]]:
    for kind in classes_of(model):
        if not is_pydantic_class(kind):
            yield from ((name, None) for name in getattr(kind, "__dataclass_fields__", ()))
        for name, field in getattr(kind, "__pydantic_fields__", {}).items():
            members = [
                _constants(member) for member in _annotation_leaves(field.annotation) if member is not type(None)
            ]
            shared = set.intersection(*map(set, members)) if len(members) > 1 else set()
            found = (tag for tag in sorted(shared) if len({repr(each[tag]) for each in members}) == len(members))
            yield field.serialization_alias or name, next(found, None)


def _annotation_leaves(annotation: Any) -> Iterator[Any]:
    arguments = get_args(annotation)
    if get_origin(annotation) in (Annotated, dict):
        arguments = arguments[:1] if get_origin(annotation) is Annotated else arguments[1:]
    if not arguments:
        yield annotation
    for argument in arguments:
        yield from _annotation_leaves(argument)


def _constants(kind: Any) -> dict[str, Any]:
    """Return the value of each field that is a `Literal` of one."""
    return {
        field.serialization_alias or name: get_args(field.annotation)[0]
        for name, field in getattr(kind, "__pydantic_fields__", {}).items()
        if get_origin(field.annotation) is Literal and len(get_args(field.annotation)) == 1
    }
