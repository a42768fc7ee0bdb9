"""Keeps the class of a model's value in a union. fastavro and pydantic choose the first branch that the data fits."""

from __future__ import annotations

import re
from collections.abc import Mapping
from datetime import date
from typing import TYPE_CHECKING, Any

import msgspec

from flyq.records.codec_checks import parts_of

if TYPE_CHECKING:
    from flyq.schema.payloads.avro_limits import AvroTypes

_BRANCH_BY_CLASS = {int: "long", str: "string", dict: "map"}


def has_choices(types: AvroTypes) -> bool:
    """Whether a union has several branches besides null."""
    return any(sum(branch != "null" for branch in schema.get("branches", ())) > 1 for schema in types.walk())


def has_untagged_union(core_schema: Any) -> bool:
    """Whether a pydantic model has a union without a discriminator, apart from `X | None`."""
    if isinstance(core_schema, Mapping):
        return core_schema.get("type") == "union" or any(map(has_untagged_union, core_schema.values()))
    return isinstance(core_schema, list | tuple) and any(map(has_untagged_union, core_schema))


def name_branches(value: Any, data: Any, schema: Any, types: AvroTypes) -> Any:
    """Return `data`, the plain form of `value`, with a pair of branch name and data wherever its class names one."""
    if getattr(value, "__pydantic_root_model__", False):
        value = value.root
    schema = types.resolve(schema)
    kind = schema["type"]
    if kind == "union":
        return _name_branch(value, data, [types.resolve(branch) for branch in schema["branches"]], types)
    if isinstance(data, list | tuple):
        items = _same_length(value if isinstance(value, list | tuple) else (), data)
        inner = schema.get("items", "null")
        return [name_branches(item, part, inner, types) for item, part in zip(items, data, strict=True)]
    if not isinstance(data, dict):
        return data
    if kind == "map":
        items = _same_length(value.values() if isinstance(value, Mapping) else (), data)
        pairs = zip(items, data.items(), strict=True)
        return {name: name_branches(item, part, schema["values"], types) for item, (name, part) in pairs}
    schemas, fields = {field["name"]: field["type"] for field in schema.get("fields", ())}, _written_fields(value)
    return {
        name: name_branches(fields.get(name), part, schemas.get(name, "null"), types) for name, part in data.items()
    }


def _name_branch(value: Any, data: Any, branches: list[Any], types: AvroTypes) -> Any:
    wanted = _BRANCH_BY_CLASS.get(type(value)) or re.sub(r"[^A-Za-z0-9_]", "_", type(value).__name__)
    kinds = ("record", "map") if isinstance(data, dict) else ("array",) if isinstance(data, list | tuple) else ()
    fitting = [branch for branch in branches if branch["type"] in kinds]
    for branch in fitting:
        if (name := branch.get("name", branch["type"])).rpartition(".")[2] == wanted:
            return name, name_branches(value, data, branch, types)
    if type(data) is type(value) and {"type": wanted} in branches and not kinds:
        return wanted, data
    return name_branches(value, data, fitting[0] if len(fitting) == 1 else "null", types)


def _same_length(items: Any, data: Any) -> Any:
    """A model's own serializer can change a value's shape. Its parts then have no known class."""
    return items if len(items) == len(data) else [None] * len(data)


def _written_fields(value: Any) -> Mapping[Any, Any]:
    if isinstance(value, msgspec.Struct):
        return {field.encode_name: getattr(value, field.name) for field in msgspec.structs.fields(value)}
    declared = getattr(type(value), "__pydantic_fields__", {})
    parts = parts_of(value) or {}
    return {getattr(declared.get(name), "serialization_alias", None) or name: part for name, part in parts.items()}


def check_classes(value: Any, decoded: Any, path: str = "value") -> None:
    """Raise `ValueError` if a part of `value` is read as another model, or becomes a date or a time."""
    if (_is_model(decoded) or isinstance(decoded, date)) and not isinstance(value, type(decoded)):
        raise ValueError(
            f"{path} is {type(value).__name__}, but would be read as {type(decoded).__name__}; "
            "make the union's types differ, for example by a Literal field in each class"
        )
    decoded_parts = parts_of(decoded) or {}
    for name, part in (parts_of(value) or {}).items():
        if name in decoded_parts and part is not None:
            check_classes(part, decoded_parts[name], f"{path}.{name}")


def _is_model(value: Any) -> bool:
    return any(
        hasattr(value, name) for name in ("__pydantic_fields_set__", "__dataclass_fields__", "__struct_fields__")
    )
