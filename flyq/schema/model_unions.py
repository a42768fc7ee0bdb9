"""Finds, from a pydantic core schema, the unions in which no value can be read as another member.

A union is *clear* if each class refuses the fields of every other, or if its members are scalars that JSON keeps apart.
Whatever this module does not understand, such as an application's own serializer, makes a union unclear.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, is_dataclass
from enum import Enum
from itertools import permutations
from typing import Any, NamedTuple

from flyq.schema.model_classes import core_children, core_nodes

_Node = Mapping[str, Any]
_UNIONS = ("union", "tagged-union")
_SCALARS = {"int": "long", "float": "double", "str": "string", "bool": "boolean"}
"""The Avro type for each of pydantic's."""
_CHANGING_VALIDATORS = ("function-before", "function-wrap", "function-plain")
_HOLDERS = {
    "default": "schema", "nullable": "schema", "function-after": "schema",
    "list": "items_schema", "set": "items_schema", "frozenset": "items_schema", "dict": "values_schema",
}  # fmt: skip


@dataclass(frozen=True)
class Member:
    """A class, and the fields by which pydantic recognizes it. A field is the set of its name and aliases.

    Attributes:
        names: Those of all fields.
        required: The fields without a default.
        tags: The values of each `Literal` field that is always written.
    """

    kind: type
    names: frozenset[str]
    required: frozenset[frozenset[str]]
    tags: Mapping[frozenset[str], frozenset[str | int]]

    def needs_more_than(self, names: Collection[str]) -> bool:
        return any(field.isdisjoint(names) for field in self.required)

    def refuses(self, other: Member) -> bool:
        """Whether this class fails to validate every value that `other` writes."""
        if issubclass(other.kind, self.kind):  # pydantic may write an instance of a subclass as either
            return False
        tags = self.tags.keys() & other.tags.keys()
        return self.needs_more_than(other.names) or any(self.tags[tag].isdisjoint(other.tags[tag]) for tag in tags)


class FieldUnion(NamedTuple):
    """The names of a field, or "" for the root, and the classes or the Avro types of a union within it."""

    names: frozenset[str]
    members: list[type | str]


class ModelUnions:
    """The unions of a model.

    Attributes:
        has_unclear: Whether a union without a discriminator is not clear.
    """

    def __init__(self, core_schema: _Node) -> None:
        self._root, nodes = core_schema, list(core_nodes(core_schema))
        self._by_reference = {node["ref"]: node for node in nodes if "ref" in node}
        self._fields = [(_names(name, field), field) for node in nodes for name, field in core_fields(node).items()]
        self._has_floats_as_text = any(node.get("config", {}).get("ser_json_inf_nan") == "strings" for node in nodes)
        changed = set(map(id, self._within(filter(_changes_data, nodes), enters_fields=True)))
        unions = [node for node in nodes if node["type"] in _UNIONS]
        self._clear = {id(union): self._clear_members(union) for union in unions if id(union) not in changed}
        self.has_unclear = any(union["type"] == "union" and not self._clear.get(id(union)) for union in unions)

    def clear(self) -> list[FieldUnion]:
        return [
            FieldUnion(names, members)
            for names, field in [(frozenset({""}), self._root), *self._fields]
            for node in self._within([field], enters_fields=False)
            if (members := self._clear.get(id(node)))
        ]

    def members_by_field(self) -> dict[str, list[Member]]:
        """Return the classes that the fields of each name can hold, for the names that hold nothing else."""
        found: dict[str, list[Member | None]] = {}
        for names, field in self._fields:
            members = list(map(_member, self._leaves(field["schema"], set())))
            for name in names:
                found[name] = members if found.get(name, members) == members else [None]
        return {name: [each for each in members if each] for name, members in found.items() if all(members)}

    def _resolve(self, node: _Node) -> _Node:
        return self._by_reference.get(node.get("schema_ref", ""), node)

    def _within(self, nodes: Iterable[_Node], *, enters_fields: bool) -> Iterator[_Node]:
        """Yield these nodes, and those that they contain or refer to."""
        seen, pending = set(), list(nodes)
        while pending:
            if id(node := pending.pop()) not in seen:
                seen.add(id(node))
                yield node
                if node["type"] == "definitions":
                    pending.append(node["schema"])
                elif enters_fields or not core_fields(node):
                    pending += (self._resolve(node), *core_children(node))

    def _leaves(self, node: _Node, seen: set[int]) -> Iterator[_Node]:
        """Yield the types within a field's unions and collections."""
        if id(node := self._resolve(node)) in seen:
            return
        seen.add(id(node))
        if node["type"] in _UNIONS:
            for choice in _choices(node):
                yield from self._leaves(choice, seen)
        elif (inner := node.get(_HOLDERS.get(node["type"], ""))) is not None:
            yield from self._leaves(inner, seen)
        else:
            yield node

    def _clear_members(self, union: _Node) -> list[type | str]:
        """Return an empty list if the union is not clear."""
        if not isinstance(union.get("discriminator", ""), str | list):
            return []
        choices = [self._unwrapped(choice) for choice in _choices(union)]
        if all(choice.keys() <= {"type", "metadata"} and choice["type"] in _SCALARS for choice in choices):
            is_exact = union.get("mode", "smart") == "smart" and choices == _choices(union)
            return [_SCALARS[each["type"]] for each in choices] if is_exact and not self._has_floats_as_text else []
        members = list(map(_member, choices))
        by_class = {member.kind: member for member in members if member}  # a discriminator repeats one for each tag
        is_clear = all(members) and all(one.refuses(other) for one, other in permutations(by_class.values(), 2))
        return list(by_class) if is_clear else []

    def _unwrapped(self, node: _Node) -> _Node:
        """Skip the validators that run once the class is known."""
        if _changes_data(node):
            return node
        inner = node["schema"] if node["type"] == "function-after" else self._resolve(node)
        return node if inner is node else self._unwrapped(inner)


def _changes_data(node: _Node) -> bool:
    return "serialization" in node or node["type"] in _CHANGING_VALIDATORS or bool(node.get("custom_init"))


def _choices(union: _Node) -> list[_Node]:
    choices = union["choices"].values() if isinstance(union["choices"], Mapping) else union["choices"]
    return [choice[0] if isinstance(choice, tuple) else choice for choice in choices]


def core_fields(node: _Node) -> Mapping[str, _Node]:
    """Return the fields that this node declares, by name."""
    if node["type"] == "dataclass-args":
        return {field["name"]: field for field in node["fields"]}
    fields: Mapping[str, _Node] = node["fields"] if node["type"] in ("model-fields", "typed-dict") else {}
    return fields


def _names(name: str, field: _Node) -> frozenset[str]:
    """Return the keys under which a field may be read or written. An alias may be a path, or a list of paths."""
    alias = field.get("validation_alias") or name
    paths = [[alias]] if isinstance(alias, str) else alias if isinstance(alias[0], list) else [alias]
    return frozenset((name, field.get("serialization_alias") or name, *(path[0] for path in paths)))


def _member(node: _Node) -> Member | None:
    """Return None unless this is a class that reads and writes only its declared fields."""
    if node["type"] not in ("model", "dataclass") or node.get("root_model") or _changes_data(node):
        return None
    inner, config = node["schema"], node.get("config", {})
    if inner["type"] not in ("model-fields", "dataclass-args") or _changes_data(inner):
        return None
    if config.get("extra_fields_behavior") == "allow" or config.get("polymorphic_serialization"):
        return None
    fields = [(_names(name, field), field) for name, field in core_fields(inner).items()]
    if any(_is_required(field) and _may_be_left_out(field) for _, field in fields):
        return None
    retyped = set(_retyped_by_subclasses(node["cls"]))  # an instance of a subclass can have another tag
    return Member(
        node["cls"],
        frozenset(name for names, _ in fields for name in names),
        frozenset(names for names, field in fields if _is_required(field)),
        {names: values for names, field in fields if names.isdisjoint(retyped) and (values := _tag_values(field))},
    )


def _retyped_by_subclasses(kind: type) -> Iterator[str]:
    subclasses: list[type] = kind.__subclasses__()
    for subclass in subclasses:
        types = _field_types(subclass)
        yield from (name for name, inherited in _field_types(kind).items() if types.get(name) != inherited)
        yield from _retyped_by_subclasses(subclass)


def _field_types(kind: Any) -> dict[str, Any]:
    if is_dataclass(kind):
        return {name: field.type for name, field in kind.__dataclass_fields__.items()}
    return {name: field.annotation for name, field in kind.model_fields.items()}


def _may_be_left_out(field: _Node) -> bool:
    return bool(field.get("serialization_exclude") or field.get("serialization_exclude_if"))


def _is_required(field: _Node) -> bool:
    """A validator may pass on the default of the type that it wraps."""
    schema = field["schema"]
    while schema["type"].startswith("function-") and "schema" in schema:
        schema = schema["schema"]
    return schema["type"] != "default" and bool(field.get("init", True))


def _tag_values(field: _Node) -> frozenset[str | int]:
    outer = field["schema"]
    schema = outer["schema"] if outer["type"] == "default" and "on_error" not in outer else outer
    if schema["type"] != "literal" or _changes_data(schema) or _changes_data(outer):
        return frozenset()
    values = schema["expected"]
    if _may_be_left_out(field) or not field.get("init", True) or not all(isinstance(it, str | int) for it in values):
        return frozenset()
    return frozenset(value.value if isinstance(value, Enum) else value for value in values)
