"""The wire format of replication frames.

The head is `version:u8 sender:i32 incarnation:i64 seq:i64 echo:i64 pushes:u16 acks:u16`, then the pushes and acks in
field order (`_PUSH`, `_ACK`). The head uses fixed-width big-endian integers, because every append sends a frame and
CBOR would cost three times as much. The payload is the batches and producer snapshots of the pushes, concatenated. For
any input, `decode_frame` returns a frame with valid fields whose sizes match the payload, or raises `InvalidRequest`.

Release builds compile this module with mypyc; see CONTRIBUTING.md for the rules.
"""

from __future__ import annotations

import struct
from typing import Annotated, Any, Final, NamedTuple

import msgspec

from flyq.host.filesystem import Buffer
from flyq.model.errors import CorruptBatch, InvalidBatch, InvalidRequest
from flyq.model.limits import MAX_PARTITIONS_PER_TOPIC, MAX_PAYLOAD, MAX_PEER_PAYLOAD
from flyq.records.batch_scan import MAX_OFFSET, scan_run
from flyq.records.header import PREFIX_SIZE, BatchHeader, check_batch
from flyq.records.verified_runs import list_headers
from flyq.replica.core.messages import (
    AHEAD,
    MAX_ENTRIES,
    NONE,
    OK,
    REWINDS_BITS,
    REWINDS_MASK,
    PartitionAck,
    PartitionPush,
    PeerFrame,
)

VERSION: Final = 2
_MIN_RUN_BATCHES: Final = 4
"""Fewer batches are quicker to check one by one."""
MAX_BATCHES_PER_PUSH: Final = 100_000
"""Bounds the number of batch headers that a follower parses for one push."""
_MAX_VALUE: Final = 2**62
_FLUSH_POLICIES: Final = ["", "group", "interval", "os"]
"""By their codes, which a push has above its `rewinds`."""
_FLUSH_POLICY_BITS: Final = {policy: code << REWINDS_BITS for code, policy in enumerate(_FLUSH_POLICIES)}


class _Range(NamedTuple):
    """An integer field and its inclusive bounds."""

    name: str
    low: int
    high: int

    @property
    def code(self) -> str:
        """The field's `struct` format character."""
        return "i" if self.high < 2**31 else "q"


class _Layout:
    """A fixed layout of range-checked integers."""

    def __init__(self, name: str, *fields: _Range) -> None:
        self.packed = struct.Struct(">" + "".join(field.code for field in fields))
        self.size = self.packed.size
        self._name = name
        self._fields = fields
        types = [(field.name, Annotated[int, msgspec.Meta(ge=field.low, le=field.high)]) for field in fields]
        self._ranges = msgspec.defstruct("Ranges", types, array_like=True, gc=False)

    def checked(self, values: tuple[int, ...]) -> tuple[int, ...]:
        """Return `values`, or raise `InvalidRequest` if one is out of range."""
        try:
            msgspec.convert(values, self._ranges)
            return values
        except msgspec.ValidationError:
            pass
        for number, (name, low, high) in zip(values, self._fields, strict=True):
            if not low <= number <= high:
                raise InvalidRequest(f"field {name} of a {self._name} must be from {low} to {high}, not {number}")
        raise AssertionError("a field is out of range")


_PARTITION: Final = (_Range("topic_id", 1, _MAX_VALUE), _Range("partition", 0, MAX_PARTITIONS_PER_TOPIC - 1))
_EPOCH_MAX: Final = 2**31 - 1
_PUSH: Final = _Layout(
    "replication push",
    *_PARTITION,
    _Range("leader_epoch", 0, _EPOCH_MAX),
    _Range("epoch_start", 0, _MAX_VALUE),
    _Range("prev_offset", NONE, _MAX_VALUE),
    _Range("prev_epoch", NONE, _EPOCH_MAX),
    _Range("high_watermark", 0, _MAX_VALUE),
    _Range("log_start", 0, _MAX_VALUE),
    _Range("horizon", 0, _MAX_VALUE),
    _Range("generation", 0, _MAX_VALUE),
    _Range("rewinds", 0, _MAX_VALUE - 1),
    _Range("size", 0, MAX_PAYLOAD),
    _Range("producers", 0, MAX_PAYLOAD),
)
_ACK: Final = _Layout(
    "replication ack",
    *_PARTITION,
    _Range("leader_epoch", 0, _EPOCH_MAX),
    _Range("rewinds", 0, _MAX_VALUE),
    _Range("code", OK, AHEAD),
    _Range("matched", NONE, _MAX_VALUE),
    _Range("flushed", NONE, _MAX_VALUE),
    _Range("log_start", NONE, _MAX_VALUE),
    _Range("high_watermark", NONE, _MAX_VALUE),
    _Range("hint", NONE, _MAX_VALUE),
    _Range("epoch", NONE, _EPOCH_MAX),
    _Range("rejected_offset", NONE, _MAX_VALUE),
)
_FIXED: Final = struct.Struct(">BiqqqHH")
_HEAD: Final = _Layout(
    "replication frame",
    _Range("version", VERSION, VERSION),
    _Range("sender", 0, 2**31 - 1),
    _Range("incarnation", 1, _MAX_VALUE),
    _Range("seq", 1, _MAX_VALUE),
    _Range("echo", 0, _MAX_VALUE),
    _Range("pushes", 0, MAX_ENTRIES),
    _Range("acks", 0, MAX_ENTRIES),
)


def encode_frame(frame: PeerFrame) -> tuple[bytes, list[Buffer]]:
    """Return (head, payload parts). The caller keeps frames within `MAX_ENTRIES` and `MAX_PEER_PAYLOAD`."""
    heads = [
        _FIXED.pack(VERSION, frame.sender, frame.incarnation, frame.seq, frame.echo, len(frame.pushes), len(frame.acks))
    ]
    parts: list[Buffer] = []
    for push in frame.pushes:
        data, producers = push.data, push.producers
        rewinds_and_policy = push.rewinds | _FLUSH_POLICY_BITS[push.flush_policy]
        heads.append(_PUSH.packed.pack(*push.fields()[:-4], rewinds_and_policy, len(data), len(producers)))
        if len(data):
            parts.append(data)
        if len(producers):
            parts.append(producers)
    heads += [_ACK.packed.pack(*ack.fields()) for ack in frame.acks]
    return b"".join(heads), parts


def decode_frame(head: Buffer, payload: Buffer) -> PeerFrame:
    """Decode a frame, or raise `InvalidRequest`. The data of its pushes are slices of `payload`."""
    if len(head) < _FIXED.size or len(payload) > MAX_PEER_PAYLOAD:
        raise InvalidRequest(
            f"invalid replication frame size: head of {len(head)} bytes, payload of {len(payload)} bytes"
        )
    _, sender, incarnation, seq, echo, push_count, ack_count = _HEAD.checked(_FIXED.unpack_from(head))
    position = _FIXED.size
    if len(head) != position + push_count * _PUSH.size + ack_count * _ACK.size:
        raise InvalidRequest(f"{push_count} pushes and {ack_count} acks do not match a head of {len(head)} bytes")
    view, begin = memoryview(payload), 0
    pushes = []
    for _ in range(push_count):
        fields = _PUSH.checked(_PUSH.packed.unpack_from(head, position))
        position += _PUSH.size
        data_end = begin + fields[-2]
        end = data_end + fields[-1]
        if end > len(view):
            raise InvalidRequest(f"the pushes declare more than the {len(view)} bytes of the payload")
        rewinds_and_policy = fields[-3]
        producers = view[data_end:end] if end > data_end else b""
        policy = _FLUSH_POLICIES[rewinds_and_policy >> REWINDS_BITS]
        push: Any = (*fields[:-3], rewinds_and_policy & REWINDS_MASK, view[begin:data_end], producers, policy)
        pushes.append(PartitionPush(*push))
        begin = end
    if begin != len(view):
        raise InvalidRequest(f"{len(view) - begin} bytes of the payload are not part of any push")
    acks = []
    for _ in range(ack_count):
        acks.append(PartitionAck(*_ACK.checked(_ACK.packed.unpack_from(head, position))))
        position += _ACK.size
    return PeerFrame(sender, incarnation, seq, echo, tuple(pushes), tuple(acks))


def pushed_batches(push: PartitionPush) -> list[tuple[int, BatchHeader]]:
    """Validate the batches of a push (S5) and return the (position, header) of each.

    Checksums must match, offsets must be contiguous from `prev_offset` + 1, and epochs must not decrease. Batches at or
    after the leader epoch start offset must have the leader's epoch, and earlier batches an older one. Raises
    `CorruptBatch` or `InvalidBatch`.
    """
    batches: list[tuple[int, BatchHeader]] = []
    data, position, expected, epoch = push.data, 0, push.prev_offset + 1, push.prev_epoch
    size = len(data)
    while position < size:
        header = check_batch(data, position, size - position)
        base_offset, batch_epoch = header.base_offset, header.leader_epoch
        if base_offset != expected:
            raise InvalidBatch(f"a pushed batch has base offset {base_offset}; expected {expected}")
        if batch_epoch < epoch or batch_epoch < 0:
            raise InvalidBatch(f"a pushed batch of leader epoch {batch_epoch} follows epoch {epoch}")
        if (base_offset >= push.epoch_start) != (batch_epoch == push.leader_epoch) or batch_epoch > push.leader_epoch:
            raise InvalidBatch(
                f"a leader whose epoch {push.leader_epoch} starts at offset {push.epoch_start} cannot push a batch of "
                f"epoch {batch_epoch} at offset {base_offset}"
            )
        if len(batches) >= MAX_BATCHES_PER_PUSH:
            raise CorruptBatch(f"a push can have at most {MAX_BATCHES_PER_PUSH} batches")
        batches.append((position, header))
        expected, epoch = base_offset + header.last_offset_delta + 1, batch_epoch
        batch_size = header.batch_length + PREFIX_SIZE
        position += batch_size
        if size - position >= _MIN_RUN_BATCHES * batch_size and expected < MAX_OFFSET:
            # The checks above also hold for the batches that follow in the same epoch, up to `limit`.
            rest, limit = memoryview(data)[position:], MAX_OFFSET if epoch == push.leader_epoch else push.epoch_start
            run = scan_run(rest, expected, limit, epoch, True, MAX_BATCHES_PER_PUSH - len(batches))
            batches += list_headers(rest[: run.size], position)
            position, expected = position + run.size, run.next_offset
    return batches
