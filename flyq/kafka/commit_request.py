"""Decodes an OffsetCommit request directly into the offsets that the broker's service takes."""

from __future__ import annotations

import struct
from typing import TypeAlias

from flyq.host import accelerator
from flyq.kafka.wire import INT32, Reader
from flyq.model.messages.kafka_group import NamedOffset

if accelerator.ENABLED:
    from flyq.kafka import _wire

_OFFSET = struct.Struct(">iq")
"""Partition and offset."""

DecodedCommit: TypeAlias = tuple[str, int, str, str | None, list[NamedOffset], bytes]
"""The group, the generation, the member id, the instance id, the offsets, and the response to send if all offsets are
stored, without its throttle time. That response is empty unless the request has exactly one topic, with offsets."""


def python_read_commit(reader: Reader, version: int) -> DecodedCommit:
    """Decode a request of version 2 or later. Raises `MalformedFrame` or `FrameTooLarge`."""
    group, (generation,), member = reader.name(), reader.unpack(INT32), reader.name()
    instance = reader.string() if version >= 7 else None
    if version <= 4:
        reader.take(8)  # the retention time
    offsets, start, no_tags, success = [], reader.position, b"\0" * reader.flexible, bytearray()
    for _ in range(topics := reader.required_count()):
        topic, count = reader.name(), reader.required_count()
        if topics == 1:
            success += reader.data[start : reader.position]
        for _ in range(count):
            partition, offset = reader.unpack(_OFFSET)
            epoch = max(-1, reader.unpack(INT32)[0]) if version >= 6 else -1
            metadata = (reader.string() or "").encode()
            reader.tags()
            offsets.append(
                NamedOffset(topic=topic, partition=partition, offset=offset, leader_epoch=epoch, metadata=metadata)
            )
            success += INT32.pack(partition) + b"\0\0" + no_tags
        reader.tags()
    reader.tags()
    response = bytes(success + 2 * no_tags) if topics == 1 and offsets else b""
    return group, generation, member, instance, offsets, response


read_commit = _wire.read_commit if accelerator.ENABLED else python_read_commit
