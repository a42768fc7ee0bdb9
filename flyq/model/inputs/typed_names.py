"""Converts between the names that people type, and stored group IDs or the names in ACLs and quotas (`resource_name`).

Unprintable bytes and backslashes become `\\xNN`, so each displayed name is unique and valid as an argument.
"""

from __future__ import annotations

import re

from flyq.model.errors import UsageError
from flyq.model.inputs.escapes import escaped
from flyq.model.limits import MAX_GROUP_ID

_ESCAPE = re.compile(rb"\\x([0-9A-Fa-f]{2})")
_ESCAPED_SPACES_AND_NON_ASCII = re.compile(r"(?:\\x(?:20|[89a-f][0-9a-f]))+")
_SPACE_OR_NON_ASCII = re.compile(r"[^\x00-\x1f!-\x7f]")


def as_typed(text: str) -> str:
    """Show the stored names in `text` with their spaces and accents: `Billing\\x20team` becomes `Billing team`.

    Unprintable characters, invalid UTF-8, `*`, backslashes and a final space stay escaped, so the result is safe on a
    terminal, and selects the same name as input.
    """

    def restore(match: re.Match[str]) -> str:
        characters = bytes.fromhex(match[0].replace("\\x", "")).decode("utf-8", "surrogateescape")
        shown = "".join(c if c.isprintable() else escaped(c) for c in characters)
        return shown[:-1] + escaped(" ") if match.end() == len(text) and shown.endswith(" ") else shown

    return _ESCAPED_SPACES_AND_NON_ASCII.sub(restore, text)


def as_stored(name: str) -> str:
    """The reverse of `as_typed`."""
    return _SPACE_OR_NON_ASCII.sub(lambda match: escaped(match[0]), name)


def id_text(data: bytes) -> str:
    text = data.decode("utf-8", "surrogateescape")
    return "".join(c if c.isprintable() and c != "\\" else escaped(c) for c in text)


def id_bytes(text: str) -> bytes:
    """Parse an ID argument, decoding `\\xNN` escapes."""
    return _ESCAPE.sub(lambda match: bytes([int(match[1], 16)]), text.encode("utf-8", "surrogateescape"))


def group_bytes(text: str) -> bytes:
    """Parse a group ID argument. Raises `UsageError` for an invalid length."""
    group = id_bytes(text)
    if not 1 <= len(group) <= MAX_GROUP_ID:
        raise UsageError(f"a group ID must have 1 to {MAX_GROUP_ID} bytes, not {len(group)}")
    return group
