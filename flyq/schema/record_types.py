"""Decides whether a model may read a record whose type has another name. No I/O.

A topic's single type is read by a model of any name. Where there are several, the name decides.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable
from contextlib import suppress

import msgspec

from flyq.schema.definition import SchemaType
from flyq.schema.model_classes import has_name
from flyq.schema.values import name_key

Names = tuple[str, ...]
"""A type's name and aliases. Empty if it has none."""

_MESSAGE = re.compile(r"(?:^|[;}])[ \t]*message[ \t]+(\w+)", re.MULTILINE)


def type_names(kind: SchemaType, text: str) -> Names:
    """Return the names of an Avro schema's record, a JSON Schema's title, or a Protobuf file's first message."""
    if kind is SchemaType.PROTOBUF:
        return () if (first := _MESSAGE.search(text)) is None else (first[1],)
    with suppress(ValueError, RecursionError):
        match kind, msgspec.json.decode(text):
            case SchemaType.AVRO, {"type": "record" | "error", "name": str(name), **others}:
                aliases = others.get("aliases")
                return name, *(map(str, aliases) if isinstance(aliases, list) else ())
            case SchemaType.JSON, {"title": str(name)} | {"$ref": str(name)}:
                return (name.rpartition("/")[2],)
    return ()


def types_of_subjects(subjects: Iterable[str], topic: str, model: type) -> list[Names]:
    """Return the types that a topic may have if its subjects are named after them, as `NAME` or `TOPIC-NAME`."""
    found: list[Names] = []
    for subject in subjects:
        owner, _, name = subject.rpartition("-")
        # A subject such as `orders-archive` may belong to no topic, but a name with a namespace is that of a type.
        if (owner == topic and "." in name) or (owner in ("", topic) and has_name(model, (name,))):
            found.append((name,))
    return found


def is_readable(model: type, kind: SchemaType, written: Names, topic_types: Collection[Names]) -> bool:
    """`topic_types` are all that the topic is known to have."""
    keys, others = set(map(name_key, written)), [names for names in topic_types if names]
    while linked := [names for names in others if not keys.isdisjoint(map(name_key, names))]:
        keys.update(name_key(name) for names in linked for name in names)  # renamed, with an alias
        others = [names for names in others if names not in linked]
    if has_name(model, tuple(keys)):
        return True
    if (
        kind is not SchemaType.AVRO
    ):  # a compatible version may change the name, so only the model's own shows another type
        return not any(has_name(model, names) for names in others)
    return not others
