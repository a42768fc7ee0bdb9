"""Encode and decode the subscriptions and assignments that Kafka consumers embed in the classic protocol.

The broker needs these encodings only for admin requests. Every version of both starts with an int16 version number and
the list of topics. Decoding ignores the fields after that list.
"""

from __future__ import annotations

import struct
from collections.abc import Collection, Mapping, Sequence

from flyq.model.limits import MAX_ASSIGNED_PARTITIONS

_HEADER = struct.Struct(">hI")
_NO_USER_DATA = struct.pack(">i", -1)


def decode_subscription(data: bytes) -> list[str] | None:
    """Return the subscribed topics, or None if `data` is malformed."""
    topics = _decode(data, with_partitions=False)
    return None if topics is None else list(topics)


def decode_assignment(data: bytes) -> dict[str, tuple[int, ...]]:
    """Return the assigned partitions by topic, or an empty dict if `data` is malformed."""
    return _decode(data, with_partitions=True) or {}


def _decode(data: bytes, *, with_partitions: bool) -> dict[str, tuple[int, ...]] | None:
    topics: dict[str, tuple[int, ...]] = {}
    try:
        count, position = _HEADER.unpack_from(data)[1], _HEADER.size
        if count > MAX_ASSIGNED_PARTITIONS:
            return None
        for _ in range(count):
            (size,) = struct.unpack_from(">H", data, position)
            name = struct.unpack_from(f"{size}s", data, position + 2)[0].decode()
            if not name or (with_partitions and name in topics):
                return None
            position += 2 + size
            topics[name] = ()
            if with_partitions:
                (size,) = struct.unpack_from(">I", data, position)
                topics[name] = struct.unpack_from(f">{size}i", data, position + 4)
                position += 4 + 4 * size
    except (struct.error, UnicodeDecodeError):
        return None
    return topics


def encode_subscription(topics: Collection[str]) -> bytes:
    """Return version 0 of a subscription."""
    return _HEADER.pack(0, len(topics)) + b"".join(map(_string, topics)) + _NO_USER_DATA


def encode_assignment(topics: Mapping[str, Sequence[int]]) -> bytes:
    """Return version 0 of an assignment."""
    parts = (_string(name) + struct.pack(f">I{len(ids)}i", len(ids), *ids) for name, ids in topics.items())
    return _HEADER.pack(0, len(topics)) + b"".join(parts) + _NO_USER_DATA


def _string(text: str) -> bytes:
    data = text.encode()
    return struct.pack(">H", len(data)) + data
