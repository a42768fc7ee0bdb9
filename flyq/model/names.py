"""Validate and display names. Topic names appear in paths, metric labels and URLs; group ids can be any bytes."""

from __future__ import annotations

import re

from flyq.model.errors import InternalTopic, InvalidName
from flyq.model.limits import MAX_TOPIC_NAME

_TOPIC = re.compile(r"[A-Za-z0-9._-]+\Z")
_TEXT_MEMBER = re.compile(rb"(?![0-9A-Fa-f ]*\Z)[ -~]{17,}\Z")
SCHEDULES_PREFIX = "flyq-schedules-"
OUTBOX_PREFIX = "flyq-outbox-"
SCHEMAS_TOPIC = "_schemas"
RECEIPTS_TOPIC = "_dead_letter_receipts"
CREATED_BY_BROKERS = frozenset({SCHEMAS_TOPIC, RECEIPTS_TOPIC})
"""Topics that brokers create and write for their own use. Unlike the internal topics, they are in backups."""
INTERNAL_TOPICS = frozenset({"__consumer_offsets", "__transaction_state", "__share_group_state", "__cluster_metadata"})
"""Only `__consumer_offsets` exists in FlyQ. The names of Kafka's other internal topics are reserved for future use."""


def check_topic_name(name: str) -> str:
    """Return `name`, or raise `InvalidName` saying which rule it breaks."""
    if not name:
        raise InvalidName("a topic name cannot be empty")
    if len(name) > MAX_TOPIC_NAME:
        raise InvalidName(f"a topic name can have at most {MAX_TOPIC_NAME} characters, not {len(name)}")
    if name in (".", ".."):
        raise InvalidName(f"a topic cannot be called {name!r}")
    if not _TOPIC.match(name):
        bad = sorted({c for c in name if not _TOPIC.match(c)})
        shown = ", ".join(repr(c) for c in bad[:5])
        raise InvalidName(f"topic name {name[:80]!r} contains {shown}; use only A-Z a-z 0-9 . _ -")
    return name


def is_internal(name: str) -> bool:
    """Return whether `name` is reserved for a topic that clients cannot create, write to or delete."""
    return name in INTERNAL_TOPICS


def check_changeable(name: str) -> None:
    """Raise `InternalTopic` if `name` is reserved for an internal topic."""
    if is_internal(name):
        raise InternalTopic(f"topic {name} is internal and cannot be changed")


def group_text(group: bytes) -> str:
    """Display a group id. Invalid UTF-8 and backslashes become `\\xNN`, so that no two ids look alike."""
    return group.replace(b"\\", b"\\x5c").decode(errors="backslashreplace")


def member_text(member: bytes) -> str:
    """Display a group member id: as text for a Kafka client, or in hexadecimal for a FlyQ client's 16-byte id."""
    return member.decode() if _TEXT_MEMBER.match(member) else member.hex()


def terminal_text(text: str) -> str:
    """Make text safe for a terminal by replacing unprintable characters, except newlines and tabs, with `?`."""
    return "".join(c if c.isprintable() or c in "\n\t" else "?" for c in text)
