"""Translate batches of `__consumer_offsets` to Kafka's key and value formats. Records keep their log offsets (O5).

    key   = i16 1, string group, string topic, i32 partition
    value = i16 3, i64 offset, i32 leader epoch, string metadata, i64 commit time; or null: a tombstone

Value version 3 is the newest that older monitoring tools decode.
"""

from __future__ import annotations

import struct
from collections.abc import Callable

from msgspec.structs import replace

from flyq.groups.offset_records import decode_offset_record
from flyq.host.filesystem import Buffer
from flyq.metadata.image.group_image import OffsetEntry
from flyq.model.ids import KAFKA_EARLIEST_MEMBER, KAFKA_EARLIEST_OFFSET
from flyq.records.formats.body import Columns
from flyq.records.formats.compression import NONE
from flyq.records.header import HOLE, MAGIC_KAFKA, BatchHeader
from flyq.records.reader import decode_columns
from flyq.records.rewriting.conversion import encode_kafka_body
from flyq.records.rewriting.rewrite import with_body

_KEY_VERSION = 1
_VALUE_VERSION = 3


def kafka_batch(batch: Buffer, header: BatchHeader, topic_name: Callable[[int], str | None]) -> bytearray:
    """Translate a batch that has already been validated. Raises `CorruptBatch`.

    The result always has a record at the batch's last offset, because tools such as kminion wait for the record before
    the high watermark. A hole batch (a gap without records), or a record whose topic name is no longer known, becomes a
    tombstone with empty group and topic names.
    """
    target = header._replace(magic=MAGIC_KAFKA, attributes=header.attributes & ~HOLE)
    if header.record_count:
        columns = decode_columns(batch, header)
        pairs = [_record(key, value, topic_name) for key, value in zip(columns.keys or (), columns.values, strict=True)]
        columns = replace(columns, keys=[key for key, _ in pairs], values=[value for _, value in pairs])
    else:
        target = target._replace(base_offset=header.last_offset, last_offset_delta=0, record_count=1)
        columns = Columns(None, [_PLACEHOLDER_KEY], [None], None, None)
    return with_body(target, encode_kafka_body(columns, target.last_offset_delta), NONE)


def _record(
    key: bytes | None, value: bytes | None, topic_name: Callable[[int], str | None]
) -> tuple[bytes, bytes | None]:
    record = decode_offset_record(key, value)
    if (topic := topic_name(record.topic_id)) is None:
        return _PLACEHOLDER_KEY, None
    return _key(record.group, topic, record.partition), None if record.entry is None else _value(record.entry)


def _key(group: bytes, topic: str, partition: int) -> bytes:
    return struct.pack(">h", _KEY_VERSION) + _string(group) + _string(topic.encode()) + struct.pack(">i", partition)


def _value(entry: OffsetEntry) -> bytes:
    # FlyQ stores the id of the committing member with each offset. A Kafka client's commit of offset -2 (earliest) is
    # stored as offset 0 with the reserved member id `KAFKA_EARLIEST_MEMBER`.
    offset = KAFKA_EARLIEST_OFFSET if entry.member == KAFKA_EARLIEST_MEMBER else entry.offset
    head = struct.pack(">hqi", _VALUE_VERSION, offset, entry.leader_epoch)
    return head + _string(entry.metadata) + struct.pack(">q", entry.time_ms)


def _string(data: bytes) -> bytes:
    """Encode a Kafka string. Bytes that are not UTF-8 are escaped, as in ListGroups and OffsetFetch."""
    text = data.decode(errors="backslashreplace").encode()
    return struct.pack(">h", len(text)) + text


_PLACEHOLDER_KEY = _key(b"", "", 0)
