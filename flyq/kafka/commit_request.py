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
_NO_ERROR = b"\0\0"

DecodedCommit: TypeAlias = tuple[str, int, str, str | None, list[NamedOffset], bytes]
"""The group, the generation, the member id, the instance id, the offsets, and the response to send if all offsets are
stored, without its throttle time. That response is empty unless the request has exactly one topic, with offsets."""


def python_read_commit(reader: Reader, version: int) -> DecodedCommit:
    """Decode a request of version 2 or later. Raises `MalformedFrame` or `FrameTooLarge`."""
    group = reader.name()
    (generation,) = reader.unpack(INT32)
    member = reader.name()
    instance = reader.string() if version >= 7 else None
    if version <= 4:
        reader.take(8)  # the retention time
    offsets = []
    no_tags = b"\0" if reader.flexible else b""
    success = bytearray()
    topics_start = reader.position
    topics = reader.required_count()
    for _ in range(topics):
        topic = reader.name()
        count = reader.required_count()
        if topics == 1:  # the response repeats the two counts and the name
            success += reader.data[topics_start : reader.position]
        for _ in range(count):
            partition, offset = reader.unpack(_OFFSET)
            epoch = max(-1, reader.unpack(INT32)[0]) if version >= 6 else -1
            metadata = (reader.string() or "").encode()
            reader.tags()
            offsets.append(
                NamedOffset(topic=topic, partition=partition, offset=offset, leader_epoch=epoch, metadata=metadata)
            )
            success += INT32.pack(partition) + _NO_ERROR + no_tags
        reader.tags()
    reader.tags()
    success += no_tags + no_tags  # of the topic, and of the response
    response = bytes(success) if topics == 1 and offsets else b""
    return group, generation, member, instance, offsets, response


read_commit = _wire.read_commit if accelerator.ENABLED else python_read_commit
