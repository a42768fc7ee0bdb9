"""Replication frames and their wire format.

A frame carries pushes for partitions that the sender leads and acks for those it follows. An empty frame is a heartbeat
(L3). The head is `version:u8 sender:i32 incarnation:i64 seq:i64 echo:i64 pushes:u16 acks:u16`, then the pushes and acks
in field order (`_PUSH`, `_ACK`). The head uses fixed-width big-endian integers, because every append sends a frame and
CBOR would cost three times as much. The payload is the batches and producer snapshots of the pushes, concatenated. For
any input, `decode_frame` returns a frame with valid fields whose sizes match the payload, or raises `InvalidRequest`.
"""

from __future__ import annotations

import struct
from typing import Annotated, Any, Final, NamedTuple

import msgspec

from flyq.host.filesystem import Buffer
from flyq.model.errors import CorruptBatch, InvalidBatch, InvalidRequest
from flyq.model.ids import PartitionId
from flyq.model.limits import MAX_PARTITIONS_PER_TOPIC, MAX_PAYLOAD, MAX_PEER_PAYLOAD
from flyq.records.header import BatchHeader, check_batch

VERSION = 2
MAX_ENTRIES = 2_000
"""The maximum number of pushes, and of acks, in one frame. Bounds the work of decoding it."""
MAX_BATCHES_PER_PUSH = 100_000
"""Bounds the number of batch headers that a follower parses for one push."""
NONE: Final = -1
"""An absent or unknown offset or epoch."""
_MAX_VALUE = 2**62

OK, GAP, DIVERGED, FENCED, NOT_READY, AHEAD = range(6)
"""Ack codes (F1, F3, L14). Every code except `OK` is a rejection (nack)."""


class PartitionPush(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Batches and offsets that a leader sends to a follower (L3).

    `epoch_start` is the leader epoch start offset. `data` holds whole batches, starting at `prev_offset` + 1.
    `prev_epoch` is the epoch of `prev_offset`, or -1 if it is unknown (below the leader's log start). `horizon` and
    `generation` are the leader's tombstone horizon and compaction generation (S8). `round` counts the leader's rewinds,
    and the ack echoes it. In a push from the leader's log start, `producers` is the producer snapshot at that offset,
    for a follower that resets its log (F6). The snapshot is empty if there are no producers.

    The tombstone horizon is the offset below which compaction has removed tombstones. A rewind is the leader going back
    to an earlier offset after a rejection or a lost push.
    """

    topic_id: int
    partition: int
    leader_epoch: int
    epoch_start: int
    prev_offset: int
    prev_epoch: int
    high_watermark: int
    log_start: int
    horizon: int
    generation: int
    round: int
    data: Buffer = b""
    producers: Buffer = b""

    @property
    def id(self) -> PartitionId:
        return tuple.__new__(PartitionId, (self.topic_id, self.partition))

    @property
    def size(self) -> int:
        """The payload size in bytes."""
        return len(self.data) + len(self.producers)


class PartitionAck(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A follower's acknowledgement (F6) or rejection of a push.

    An ack carries the follower's `matched`, `flushed` (<= `matched`), `log_start` and `high_watermark`. The follower's
    log equals the leader's below the offset `matched`, and is on disk below the offset `flushed`.

    A rejection carries the push's `prev_offset` in `rejected_offset`. The meaning of `hint` depends on the code:

    - `GAP`: the follower's log end offset, or 0 to resume from the leader's log start.
    - `DIVERGED`: the first offset of `epoch`, which is the epoch of `rejected_offset` in the follower's log.
    - `FENCED`, `NOT_READY`: the follower's leader epoch.
    - `AHEAD`: the follower's log end offset. `epoch` is that of its last record. `matched` is the leader's log end
      offset if the follower's log supersedes the leader's, and otherwise -1.

    A rejection from the leader's own epoch carries `log_start` too. Its fingerprint is in a field that the code does
    not otherwise use, so releases up to 0.5.0 ignore it, and send -1.
    """

    topic_id: int
    partition: int
    leader_epoch: int
    round: int
    code: int
    matched: int = NONE
    flushed: int = NONE
    log_start: int = NONE
    high_watermark: int = NONE
    hint: int = NONE
    epoch: int = NONE
    rejected_offset: int = NONE

    @property
    def start_fingerprint(self) -> int:
        """The fingerprint of `log_start` (L16), or -1."""
        return self.hint if self.code == OK else self.flushed

    @property
    def id(self) -> PartitionId:
        return tuple.__new__(PartitionId, (self.topic_id, self.partition))


class PeerFrame(msgspec.Struct, frozen=True, gc=False):
    """The pushes and acks that one broker sends to another in one message.

    `seq` numbers the sender's frames to this peer within its incarnation. `echo` is the highest `seq` received from the
    peer, or 0, so that each side knows which of its frames arrived (L8).
    """

    sender: int
    incarnation: int
    seq: int
    echo: int
    pushes: tuple[PartitionPush, ...] = ()
    acks: tuple[PartitionAck, ...] = ()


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


_PARTITION = (_Range("topic_id", 1, _MAX_VALUE), _Range("partition", 0, MAX_PARTITIONS_PER_TOPIC - 1))
_EPOCH_MAX = 2**31 - 1
_PUSH = _Layout(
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
    _Range("round", 0, _MAX_VALUE),
    _Range("size", 0, MAX_PAYLOAD),
    _Range("producers", 0, MAX_PAYLOAD),
)
_ACK = _Layout(
    "replication ack",
    *_PARTITION,
    _Range("leader_epoch", 0, _EPOCH_MAX),
    _Range("round", 0, _MAX_VALUE),
    _Range("code", OK, AHEAD),
    _Range("matched", NONE, _MAX_VALUE),
    _Range("flushed", NONE, _MAX_VALUE),
    _Range("log_start", NONE, _MAX_VALUE),
    _Range("high_watermark", NONE, _MAX_VALUE),
    _Range("hint", NONE, _MAX_VALUE),
    _Range("epoch", NONE, _EPOCH_MAX),
    _Range("rejected_offset", NONE, _MAX_VALUE),
)
_FIXED = struct.Struct(">BiqqqHH")
_HEAD = _Layout(
    "replication frame",
    _Range("version", VERSION, VERSION),
    _Range("sender", 0, 2**31 - 1),
    _Range("incarnation", 1, _MAX_VALUE),
    _Range("seq", 1, _MAX_VALUE),
    _Range("echo", 0, _MAX_VALUE),
    _Range("pushes", 0, MAX_ENTRIES),
    _Range("acks", 0, MAX_ENTRIES),
)


def copy_if_small_slice(data: Buffer) -> Buffer:
    """Return `data` for long-term use, copying it if it is a small slice that would keep a large buffer alive."""
    return data if len(data) * 2 >= memoryview(memoryview(data).obj).nbytes else bytes(data)


def copy_if_empty(push: PartitionPush) -> PartitionPush | None:
    """Return a copy of an empty push to keep for later, or None if the push has a payload.

    The copy drops the empty slices, which would keep the frame's whole payload alive.
    """
    if push.data or push.producers:
        return None
    return msgspec.structs.replace(push, data=b"", producers=b"")


def encode_frame(frame: PeerFrame) -> tuple[bytes, list[Buffer]]:
    """Return (head, payload parts). The caller keeps frames within `MAX_ENTRIES` and `MAX_PEER_PAYLOAD`."""
    heads = [
        _FIXED.pack(VERSION, frame.sender, frame.incarnation, frame.seq, frame.echo, len(frame.pushes), len(frame.acks))
    ]
    parts: list[Buffer] = []
    for push in frame.pushes:
        *fields, data, producers = msgspec.structs.astuple(push)
        heads.append(_PUSH.packed.pack(*fields, len(data), len(producers)))
        if len(data):
            parts.append(data)
        if len(producers):
            parts.append(producers)
    heads += [_ACK.packed.pack(*msgspec.structs.astuple(ack)) for ack in frame.acks]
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
        push: Any = (*fields[:-2], view[begin:data_end], view[data_end:end] if end > data_end else b"")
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
        expected, epoch, position = header.next_offset, batch_epoch, position + header.size
    return batches
