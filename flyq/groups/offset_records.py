"""The record format of `__consumer_offsets` (O5).

    key   = CBOR [1, group, topic_id, partition]
    value = CBOR [1, offset, leader_epoch, metadata, time_ms, member, seq, index], or null for a tombstone

The leading 1 is the format version. `leader_epoch` is that of the record just before the committed offset, or -1 if
unknown. `member` (the committing member's id) and `seq` (the commit's sequence number) identify the commit (O1), and
are empty and 0 after an offset reset. `index` is the Raft index of the command that committed the offset.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import msgspec

from flyq.metadata.image.group_image import OffsetEntry
from flyq.metadata.image.records import WrittenOffset
from flyq.model import cbor
from flyq.model.errors import CorruptBatch, MalformedCbor

FORMAT = 1


class OffsetRecord(msgspec.Struct, frozen=True):
    """A decoded record. `entry` is None for a tombstone. The encoded bytes do not include the record's log offset."""

    group: bytes
    topic_id: int
    partition: int
    entry: OffsetEntry | None

    def as_dict(self, topic: str | None = None) -> dict[str, Any]:
        """Return the record for display, with bytes as text. `topic` is the topic's name, if known."""
        fields: dict[str, Any] = {
            "group": _text(self.group),
            "topic": topic,
            "topic_id": self.topic_id,
            "partition": self.partition,
        }
        if self.entry is None:
            return fields | {"offset": None}
        e = self.entry
        return fields | {
            "offset": e.offset,
            "leader_epoch": e.leader_epoch,
            "metadata": _text(e.metadata),
            "time_ms": e.time_ms,
            "member": e.member.hex(),
            "seq": e.seq,
        }


def _text(data: bytes) -> str:
    return data.decode(errors="backslashreplace")


def encode_written(written: Sequence[WrittenOffset]) -> tuple[list[bytes | None], list[bytes | None]]:
    """Return the records' keys and values. A tombstone's value is None."""
    keys = [(FORMAT, w.group, w.topic_id, w.partition) for w in written]
    values = [
        (e := w.entry) and (FORMAT, e.offset, e.leader_epoch, e.metadata, e.time_ms, e.member, e.seq, e.index)
        for w in written
    ]
    return [cbor.encode(key) for key in keys], [None if value is None else cbor.encode(value) for value in values]


class _Key(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    version: int
    group: bytes
    topic_id: int
    partition: int


class _Value(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    version: int
    offset: int
    leader_epoch: int
    metadata: bytes
    time_ms: int
    member: bytes
    seq: int
    index: int


def decode_offset_record(key: bytes | None, value: bytes | None, log_offset: int = -1) -> OffsetRecord:
    """Decode a record's key and value. Raises `CorruptBatch`."""
    try:
        k = msgspec.convert(cbor.decode(key or b""), _Key)
        v = None if value is None else msgspec.convert(cbor.decode(value), _Value)
    except (MalformedCbor, msgspec.ValidationError) as error:
        raise CorruptBatch(f"invalid committed offset record: {str(error)[:200]}") from None
    if k.version != FORMAT or (v is not None and v.version != FORMAT):
        raise CorruptBatch("the committed offset record has a newer format; read it with a newer FlyQ")
    entry = None
    if v is not None:
        entry = OffsetEntry(v.offset, v.leader_epoch, v.metadata, v.time_ms, v.member, v.seq, v.index, log_offset)
    return OffsetRecord(k.group, k.topic_id, k.partition, entry)
