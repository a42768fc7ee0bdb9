"""Format and parse group and member IDs.

Unprintable bytes and backslashes become `\\xNN`, so each displayed ID is unique and valid as an argument.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence

from flyq.cli.common.options import matching
from flyq.cli.common.terminal import escaped
from flyq.model.errors import FlyqError, UnknownGroup, UnknownMember, UsageError
from flyq.model.limits import MAX_GROUP_ID
from flyq.model.names import member_text as member_text

_ESCAPE = re.compile(rb"\\x([0-9A-Fa-f]{2})")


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


def select_groups(names: Sequence[str], known: Iterable[bytes], *, regex: bool) -> list[bytes]:
    """Return the named groups or, with `regex`, the known groups whose displayed ID matches. Raises `UsageError`."""
    if not regex:
        return list(dict.fromkeys(group_bytes(name) for name in names))
    texts = {id_text(group): group for group in known}
    return [texts[text] for text in matching(names, texts, regex=True)]


def unknown_group(group: bytes) -> FlyqError:
    return UnknownGroup(f"there is no group {id_text(group)}; see flyq admin groups list")


def member_bytes(text: str) -> bytes:
    """Parse a member ID as `flyq admin groups describe --members` displays it. Raises `UsageError`."""
    try:
        member = bytes.fromhex(text)
    except ValueError:
        member = text.encode() if text.isascii() and member_text(text.encode()) == text else b""
    if not member:
        raise UsageError(
            f"a member ID must be hexadecimal or a Kafka member ID, as shown by describe --members, not {text!r}"
        )
    return member


def unknown_member(group: bytes, member: bytes) -> FlyqError:
    return UnknownMember(f"group {id_text(group)} has no member {member_text(member)}")
