"""Decodes an OffsetCommit request directly into the offsets that the broker's service takes."""

from __future__ import annotations

from typing import TypeAlias

from flyq.host import raw
from flyq.kafka import wire
from flyq.model.messages.kafka_group import NamedOffset

DecodedCommit: TypeAlias = tuple[str, int, str, str | None, list[NamedOffset], bytes]
"""The group, the generation, the member id, the instance id, the offsets, and the response to send if all offsets are
stored, without its throttle time. That response is empty unless the request has exactly one topic, with offsets."""


def read_commit(reader: wire.Reader, version: raw.i64) -> DecodedCommit:
    """Decode a request of version 2 or later. Raises `MalformedFrame` or `FrameTooLarge`."""
    group, generation, member = reader.name(), reader.int32(), reader.name()
    instance = reader.string() if version >= 7 else None
    if version <= 4:
        reader.advance(8)  # the retention time
    offsets, success = [], []
    no_error = b"\0\0\0" if reader.flexible else b"\0\0"  # with the empty tagged fields
    start: raw.i64 = reader.position
    topics: raw.i64 = reader.required_count()
    for _ in range(topics):
        topic = reader.name()
        count: raw.i64 = reader.required_count()
        if topics == 1:  # the response repeats the two counts and the name
            success.append(raw.bytes_at(reader.start, start, reader.position - start))
        for _ in range(count):
            at: raw.i64 = reader.advance(12)
            partition, offset = raw.i32_at(reader.start, at), raw.i64_at(reader.start, at + 4)
            epoch: raw.i64 = max(-1, reader.int32()) if version >= 6 else -1
            text = reader.string()
            reader.tags()
            offsets.append(NamedOffset(0, "", None, topic, partition, offset, epoch, text.encode() if text else b""))
            success.append(raw.bytes_at(reader.start, at, 4))
            success.append(no_error)
        reader.tags()
    reader.tags()
    if reader.flexible:
        success.append(b"\0\0")  # the tagged fields of the topic, and of the response
    return group, generation, member, instance, offsets, b"".join(success) if topics == 1 and offsets else b""
