"""Messages for the record of what `flyq admin apply` manages: a set of keys that brokers do not interpret (M15)."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from flyq.model.errors import InvalidRequest
from flyq.model.limits import MAX_MANAGED_KEYS_PER_COMMAND
from flyq.model.messages.core import Message, Millis

KEY_BYTES = 8
ManagedKeys = Annotated[bytes, Meta(max_length=KEY_BYTES * MAX_MANAGED_KEYS_PER_COMMAND)]


def split_keys(data: bytes) -> list[bytes]:
    """Split concatenated keys. Raises `InvalidRequest` if the last is incomplete."""
    if len(data) % KEY_BYTES:
        raise InvalidRequest(f"each managed key must have {KEY_BYTES} bytes")
    return [data[start : start + KEY_BYTES] for start in range(0, len(data), KEY_BYTES)]


class DescribeManagedRequest(Message):
    """Read the keys, including every acknowledged change."""

    timeout_ms: Millis = 30_000


class DescribeManagedResponse(Message):
    """The payload holds the keys."""


class AlterManagedRequest(Message):
    """Remove keys, then add keys."""

    add: ManagedKeys = b""
    remove: ManagedKeys = b""
    timeout_ms: Millis = 30_000


class AlterManagedResponse(Message):
    """The change is committed."""
