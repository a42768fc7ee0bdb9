"""Encode and decode the subscriptions and assignments that Kafka consumers embed in the classic protocol.

The broker needs these encodings only for admin requests and pauses. Every version of both starts with an int16 version
number, the list of topics and the user data. From version 1, a subscription continues with the owned partitions.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import NamedTuple, TypeAlias

from flyq.model.limits import MAX_ASSIGNED_PARTITIONS
from flyq.model.messages.group import CONSUMER

Partitions: TypeAlias = dict[str, tuple[int, ...]]

_VERSION_BYTES = 2
_VERSION_0 = bytes(_VERSION_BYTES)
_NO_USER_DATA = struct.pack(">i", -1)
_STREAMS = b"stream"
"""Kafka Streams has the protocol type of consumers, but shares a group with one only by mistake."""


class _TopicList(NamedTuple):
    topics: Partitions
    end: int


def is_consumer(protocol_type: bytes, protocols: Iterable[tuple[bytes, bytes]]) -> bool:
    """Return whether a classic client with these (name, metadata) pairs is a plain consumer."""
    return protocol_type == CONSUMER and any(name != _STREAMS for name, _ in protocols)


def decode_subscription(data: bytes) -> list[str] | None:
    """Return the subscribed topics, or None if `data` is malformed."""
    found = _decode(data, _VERSION_BYTES, with_partitions=False)
    return None if found is None else list(found.topics)


def decode_owned(subscription: bytes) -> Partitions:
    """Return the partitions that a member kept while it joined, as a cooperative consumer does."""
    found = _decode(subscription, _VERSION_BYTES, with_partitions=False)
    if found is None or subscription.startswith(_VERSION_0):
        return {}
    user_data_bytes = int.from_bytes(subscription[found.end : found.end + 4], signed=True)
    owned = _decode(subscription, found.end + 4 + max(user_data_bytes, 0), with_partitions=True)
    return {} if owned is None else owned.topics


def decode_assignment(data: bytes) -> Partitions:
    """Return the assigned partitions by topic, or an empty dict if `data` is malformed."""
    found = _decode(data, _VERSION_BYTES, with_partitions=True)
    return {} if found is None else found.topics


def is_assignment(data: bytes) -> bool:
    """Return whether `data` is empty or well-formed."""
    return not data or _decode(data, _VERSION_BYTES, with_partitions=True) is not None


def without_partitions(assignment: bytes, is_withheld: Callable[[str, int], bool]) -> bytes:
    """Remove partitions from an assignment, and keep its version and user data. A malformed one is unchanged."""
    found = _decode(assignment, _VERSION_BYTES, with_partitions=True)
    if found is None:
        return assignment
    kept = {name: [n for n in numbers if not is_withheld(name, n)] for name, numbers in found.topics.items()}
    topics = _encode_partitions({name: numbers for name, numbers in kept.items() if numbers})
    return assignment[:_VERSION_BYTES] + topics + assignment[found.end :]


def _decode(data: bytes, position: int, *, with_partitions: bool) -> _TopicList | None:
    topics: Partitions = {}
    try:
        (count,) = struct.unpack_from(">I", data, position)
        position += 4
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
    return _TopicList(topics, position)


def encode_subscription(topics: Collection[str]) -> bytes:
    """Return version 0 of a subscription."""
    return _VERSION_0 + struct.pack(">I", len(topics)) + b"".join(map(_string, topics)) + _NO_USER_DATA


def encode_assignment(topics: Mapping[str, Sequence[int]]) -> bytes:
    """Return version 0 of an assignment."""
    return _VERSION_0 + _encode_partitions(topics) + _NO_USER_DATA


def _encode_partitions(topics: Mapping[str, Sequence[int]]) -> bytes:
    parts = (_string(name) + struct.pack(f">I{len(ids)}i", len(ids), *ids) for name, ids in topics.items())
    return struct.pack(">I", len(topics)) + b"".join(parts)


def _string(text: str) -> bytes:
    data = text.encode()
    return struct.pack(">H", len(data)) + data
