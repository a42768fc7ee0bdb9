"""Selects groups and members by the IDs in a command's arguments."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from flyq.cli.common.options import matching
from flyq.model.errors import FlyqError, UnknownGroup, UnknownMember, UsageError
from flyq.model.inputs.typed_names import group_bytes, id_text
from flyq.model.names import member_text as member_text

NO_MATCHING_GROUP = "no group matches the expression; see flyq admin groups list"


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
