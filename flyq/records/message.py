"""Record types for producing and reading."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Generic, TypeAlias

import msgspec

from flyq.records.type_variables import K, V

Headers: TypeAlias = Sequence[tuple[str, bytes | None]]
"""Header names may repeat; order is kept."""
HeadersLike: TypeAlias = Sequence[tuple[str, bytes | str | None]] | Mapping[str, bytes | str | None]
"""Headers as a producer accepts them. A `str` value is sent as UTF-8."""


def copy_headers(headers: HeadersLike) -> Headers:
    """Return an immutable copy of the headers, as pairs with encoded values."""
    pairs = headers.items() if isinstance(headers, Mapping) else headers
    return tuple([(name, value.encode() if isinstance(value, str) else value) for name, value in pairs])


class Message(msgspec.Struct, Generic[K, V], gc=False):
    """A record to produce.

    Attributes:
        value: The value, or None for a tombstone.
        key: The key, or None.
        headers: A dict, or `(name, value)` pairs in which names may repeat. Order is preserved.
        timestamp: A `datetime`, or milliseconds since the Unix epoch. The default is the time of sending.
    """

    value: V | None
    key: K | None = None
    headers: HeadersLike | None = None
    timestamp: int | datetime | None = None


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
