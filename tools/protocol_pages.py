"""Describes the messages of FlyQ's protocol from their classes, for the manual."""

from __future__ import annotations

import inspect
import json
import re
from collections.abc import Iterator

import msgspec
from msgspec import inspect as types

from flyq.protocol.apis import APIS, Api

SCALARS = {
    types.IntType: "int",
    types.FloatType: "float",
    types.BoolType: "bool",
    types.StrType: "text",
    types.BytesType: "bytes",
    types.AnyType: "any",
    types.RawType: "any",
}
COLLECTIONS = (types.ListType, types.VarTupleType, types.SetType, types.FrozenSetType)


def type_text(kind: types.Type, found: list[types.StructType]) -> str:
    """Return a type in the page's notation, and add the structures that it names to `found`."""
    if isinstance(kind, types.Metadata):
        return type_text(kind.type, found)
    if isinstance(kind, types.StructType):
        found.append(kind)
        return kind.cls.__name__
    if isinstance(kind, COLLECTIONS):
        return f"[{type_text(kind.item_type, found)}]"
    if isinstance(kind, types.TupleType):
        return f"[{', '.join(type_text(item, found) for item in kind.item_types)}]"
    if isinstance(kind, types.DictType):
        return f"{{{type_text(kind.key_type, found)}: {type_text(kind.value_type, found)}}}"
    if isinstance(kind, types.EnumType):
        return " | ".join(f"{json.dumps(member.value)} ({member.name.lower()})" for member in kind.cls)
    if isinstance(kind, types.LiteralType):
        return " | ".join(json.dumps(value) for value in kind.values)
    if isinstance(kind, types.UnionType):
        members = [type_text(member, found) for member in kind.types if not isinstance(member, types.NoneType)]
        return " | ".join(members) + ("?" if kind.includes_none else "")
    return SCALARS[type(kind)]


def limit_text(kind: types.Type) -> str:
    """Return the bounds of a number or of a length, if the type has any."""
    if isinstance(kind, types.UnionType):
        return "".join(limit_text(member) for member in kind.types)
    if (longest := getattr(kind, "max_length", None)) is not None:
        shortest = getattr(kind, "min_length", None) or 0
        return f"length {longest:,}" if shortest == longest else f"length {shortest} to {longest:,}"
    low, high = getattr(kind, "ge", None), getattr(kind, "le", None)
    if high is not None and high < 2**62:
        return f"at most {high:,}" if low is None else f"{low:,} to {high:,}"
    return "" if low is None else f"at least {low:,}"


def default_text(field: types.Field) -> str:
    """Return a field's default as JSON, or that it has none."""
    if field.required:
        return "required"
    value = field.default if field.default_factory is msgspec.NODEFAULT else field.default_factory()
    return f"`{msgspec.json.encode(value).decode()}`"


def description(cls: type) -> str:
    """Return a class's own docstring as Markdown, with its attributes as a list."""
    text, _, attributes = inspect.cleandoc(cls.__doc__ or "").partition("Attributes:\n")
    return text + re.sub(r"(?m)^    (\w+): ", r"- `\1`: ", attributes).replace("\n        ", "\n  ")


def structure(kind: types.StructType, found: list[types.StructType]) -> Iterator[str]:
    """Yield the paragraphs that describe one structure."""
    yield description(kind.cls)
    if kind.array_like:
        yield "It is encoded as a list of these fields, in order."
    rows = []
    for field in kind.fields:
        name = type_text(field.type, found).replace("|", "\\|")
        rows.append(f"| `{field.encode_name}` | `{name}` | {default_text(field)} | {limit_text(field.type)} |")
    yield "\n".join(["| Field | Type | Default | Limit |", "|---|---|---|---|", *rows]) if rows else "It has no fields."


def messages(api: Api, described: dict[type, Api]) -> Iterator[str]:
    """Yield the paragraphs of an API's messages. `described` has the API under which each structure first appeared."""
    seen = set()
    for role, message in ("Request: ", api.request), ("Response: ", api.response):
        root = types.type_info(message)
        assert isinstance(root, types.StructType)
        found = [root]
        for kind in found:  # grows while the fields are described
            if kind is not root and kind.cls in seen:
                continue
            seen.add(kind.cls)
            title = f"**{role if kind is root else ''}{kind.cls.__name__}**"
            if first := described.get(kind.cls):
                yield f"{title}, as in [{first.name}](#{first.key}-{first.name})."
            else:
                described[kind.cls] = api
                yield title
                yield from structure(kind, found)


def with_messages(page: str) -> str:
    """Return the page with a section for every API: its notes from `page`, if any, and then its messages.

    Raises:
        ValueError: The page has notes on an API that does not exist.
    """
    introduction, *parts = re.split(r"(?m)^## (.+)\n", page)
    notes = dict(zip(parts[::2], parts[1::2], strict=True))
    blocks = [introduction]
    described: dict[type, Api] = {}
    for key, api in sorted(APIS.items()):
        heading = f"{key} {api.name}"
        blocks += [f"## {heading}", notes.pop(heading, ""), *messages(api, described)]
    if notes:
        raise ValueError(f"these sections name no API: {', '.join(notes)}")
    return "\n\n".join(block.strip() for block in blocks if block.strip()) + "\n"
