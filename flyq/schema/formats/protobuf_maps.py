"""The two spellings of a Protobuf map, and what they mean for message indexes.

A record names a nested message by its position. Each map has an *entry*, a nested message of its own, so a map before
a nested message *shifts* that position. Clients that work with descriptors count entries. Java counts the messages in
the text: it prints entries with `option map_entry = true`, but `map<K, V>` declares none.

FlyQ follows Java, unless a comment in the text names the `Numbering`. It stores `map<K, V>`, because protoc refuses
the other spelling. This module needs none of the `schema` extra's libraries.
"""

from __future__ import annotations

import re
from enum import StrEnum

from flyq.schema.formats.protobuf_source import code_of, edited

_ENTRY_OPTION = re.compile(r"\boption\s++map_entry\s*+=\s*+(true|false)\s*+;")
_MAP = re.compile(r"\bmap\s*+<\s*+(\w++)\s*+,\s*+([\w.]++)\s*+>\s*+(\w++)")
_STRUCTURE = re.compile(r"[{}]|\bmap\s*+<|\b(?:message|group)\s++\w++\s*+(?=[{=])")
_SYNTAX = re.compile(r'\b(?:syntax|edition)\s*+=\s*+"(_*+)"')
_COMMENT = "// Message indexes: "


class Numbering(StrEnum):
    """Whether the message indexes of a schema's records count entries."""

    COUNTED = "count map entries"
    SKIPPED = "skip map entries"
    LEGACY = "as in FlyQ 0.12.0"
    """FlyQ counts them, but Java does not."""


_NUMBERING = re.compile(rf"^{_COMMENT}({'|'.join(map(re.escape, Numbering))})\r?$", re.MULTILINE)
COUNTED_COMMENT = _COMMENT + Numbering.COUNTED


def stated_numbering(text: str) -> Numbering | None:
    """Return the numbering that a comment names."""
    found = _NUMBERING.search(text)
    return Numbering(found[1]) if found else None


def with_numbering(text: str, numbering: Numbering) -> str:
    """Add the comment, unless the text has one."""
    return text if stated_numbering(text) else f"{text.rstrip()}\n{_COMMENT}{numbering}\n"


def has_entries(text: str) -> bool:
    """Return whether the text has a map in Java's spelling."""
    return "map_entry" in text and _ENTRY_OPTION.search(code_of(text)) is not None


def has_shifting_map(text: str) -> bool:
    """Return whether a `map<K, V>` precedes a nested message."""
    if "map" not in text:
        return False
    has_map = [False]  # for each open block
    for token in _STRUCTURE.findall(code_of(text)):
        if token == "{":
            has_map.append(False)
        elif token == "}":
            has_map = has_map[:-1] or [False]
        elif token.startswith("map"):
            has_map[-1] = True
        elif has_map[-1]:
            return True
    return False


def as_legacy(text: str) -> str:
    """Return a text from FlyQ 0.12.0, which always counted entries, with the comment if it needs one."""
    return with_numbering(text, Numbering.LEGACY) if has_shifting_map(text) else text


def for_java(text: str) -> str:
    """Return a text from which Java gets the same message indexes as FlyQ."""
    if stated_numbering(text) is not Numbering.COUNTED:
        return text
    code = code_of(text)
    syntax = _SYNTAX.search(code)
    label = "optional " if syntax is None or text[slice(*syntax.span(1))] == "proto2" else ""
    return edited(text, ((*each.span(), _with_entry(label, *each.groups())) for each in _MAP.finditer(code)))


def _with_entry(label: str, key: str, value: str, field: str) -> str:
    name = "".join(word[:1].upper() + word[1:] for word in field.split("_")) + "Entry"
    body = f"option map_entry = true; {label}{key} key = 1; {label}{value} value = 2;"
    return f"message {name} {{ {body} }} repeated {name} {field}"


def with_entry_option(text: str, replacement: str) -> str:
    """Replace the option that marks an entry."""
    if "map_entry" not in text:
        return text
    options = _ENTRY_OPTION.finditer(code_of(text))
    return edited(text, ((*each.span(), replacement if each[1] == "true" else "") for each in options))
