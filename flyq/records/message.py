"""Record types for producing and reading."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TypeAlias

import msgspec

Headers: TypeAlias = Sequence[tuple[str, bytes | None]]
"""Header names may repeat; order is kept."""


def own_headers(headers: Headers) -> Headers:
    """The same headers, that nobody can change any more: a caller may use his list again while the record waits."""
    return tuple([(name, value) for name, value in headers])


class Message(msgspec.Struct, gc=False):
    """A record to produce.

    Attributes:
        value: The value, or None for a tombstone.
        key: The key, or None.
        headers: `(name, value)` pairs. Names may repeat, and order is preserved.
        timestamp: Milliseconds since the Unix epoch. The default is the time of sending.
    """

    value: bytes | None
    key: bytes | None = None
    headers: Headers | None = None
    timestamp: int | None = None


class StoredRecord(msgspec.Struct, gc=False, frozen=True):
    """A record as stored in a log.

    Attributes:
        offset: The record's offset in the partition.
        timestamp: Milliseconds since the Unix epoch.
        key: The key, or None.
        value: The value, or None for a tombstone.
        headers: `(name, value)` pairs in their original order.
    """

    offset: int
    timestamp: int
    key: bytes | None
    value: bytes | None
    headers: Headers = ()
