"""Replication frames. `frame_codec` has their wire format.

A frame carries pushes for partitions that the sender leads and acks for those it follows. An empty frame is a heartbeat
(L3).

Release builds compile this module with mypyc; see CONTRIBUTING.md for the rules.
"""

from __future__ import annotations

from abc import abstractmethod
from typing import Any, Final

from flyq.host.filesystem import Buffer
from flyq.model.ids import PartitionId

MAX_ENTRIES: Final = 2_000
"""The maximum number of pushes, and of acks, in one frame. Bounds the work of decoding it."""
NONE: Final = -1
"""An absent or unknown offset or epoch."""
REWINDS_BITS: Final = 60
"""On the wire, the bits above a push's `rewinds` hold its flush policy."""
REWINDS_MASK: Final = (1 << REWINDS_BITS) - 1

# Ack codes (F1, F3, L14). Every code except `OK` is a rejection (nack).
OK: Final = 0
GAP: Final = 1
DIVERGED: Final = 2
FENCED: Final = 3
NOT_READY: Final = 4
AHEAD: Final = 5


class _Message:
    """An immutable value. Unlike a msgspec struct, it gives compiled code direct access to its fields."""

    __slots__ = ()

    @abstractmethod
    def fields(self) -> tuple[Any, ...]:
        """Return the constructor's arguments."""

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _Message) and type(other) is type(self) and other.fields() == self.fields()

    def __repr__(self) -> str:
        return f"{type(self).__name__}{self.fields()}"


class PartitionPush(_Message):
    """Batches and offsets that a leader sends to a follower (L3).

    `epoch_start` is the leader epoch start offset. `data` holds whole batches, starting at `prev_offset` + 1.
    `prev_epoch` is the epoch of `prev_offset`, or -1 if it is unknown (below the leader's log start). `horizon` and
    `generation` are the leader's tombstone horizon and compaction generation (S8). `rewinds` counts its rewinds (L3),
    and the ack echoes it. In a push from the leader's log start, `producers` is the producer snapshot at that offset,
    for a follower that resets its log (F6). The snapshot is empty if there are no producers. `flush_policy` is the
    leader's, or empty if its release is too old to state one (F11).

    The tombstone horizon is the offset below which compaction has removed tombstones. A rewind is the leader going back
    to an earlier offset after a rejection or a lost push.
    """

    __slots__ = (
        "data", "epoch_start", "flush_policy", "generation", "high_watermark", "horizon", "leader_epoch", "log_start",
        "partition", "prev_epoch", "prev_offset", "producers", "rewinds", "topic_id",
    )  # fmt: skip

    def __init__(
        self,
        topic_id: int,
        partition: int,
        leader_epoch: int,
        epoch_start: int,
        prev_offset: int,
        prev_epoch: int,
        high_watermark: int,
        log_start: int,
        horizon: int,
        generation: int,
        rewinds: int,
        data: Buffer = b"",
        producers: Buffer = b"",
        flush_policy: str = "",
    ) -> None:
        self.topic_id = topic_id
        self.partition = partition
        self.leader_epoch = leader_epoch
        self.epoch_start = epoch_start
        self.prev_offset = prev_offset
        self.prev_epoch = prev_epoch
        self.high_watermark = high_watermark
        self.log_start = log_start
        self.horizon = horizon
        self.generation = generation
        self.rewinds = rewinds
        self.data = data
        self.producers = producers
        self.flush_policy = flush_policy

    def fields(self) -> tuple[Any, ...]:
        return (
            self.topic_id, self.partition, self.leader_epoch, self.epoch_start, self.prev_offset, self.prev_epoch,
            self.high_watermark, self.log_start, self.horizon, self.generation, self.rewinds, self.data, self.producers,
            self.flush_policy,
        )  # fmt: skip

    def with_payload(self, data: Buffer, producers: Buffer) -> PartitionPush:
        """Return a copy that has other buffers."""
        arguments: tuple[Any, ...] = (*self.fields()[:-3], data, producers, self.flush_policy)
        return PartitionPush(*arguments)

    @property
    def id(self) -> PartitionId:
        return tuple.__new__(PartitionId, (self.topic_id, self.partition))

    @property
    def size(self) -> int:
        """The payload size in bytes."""
        return len(self.data) + len(self.producers)


class PartitionAck(_Message):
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
    not otherwise use.
    """

    __slots__ = (
        "code", "epoch", "flushed", "high_watermark", "hint", "leader_epoch", "log_start", "matched", "partition",
        "rejected_offset", "rewinds", "topic_id",
    )  # fmt: skip

    def __init__(
        self,
        topic_id: int,
        partition: int,
        leader_epoch: int,
        rewinds: int,
        code: int,
        matched: int = NONE,
        flushed: int = NONE,
        log_start: int = NONE,
        high_watermark: int = NONE,
        hint: int = NONE,
        epoch: int = NONE,
        rejected_offset: int = NONE,
    ) -> None:
        self.topic_id = topic_id
        self.partition = partition
        self.leader_epoch = leader_epoch
        self.rewinds = rewinds
        self.code = code
        self.matched = matched
        self.flushed = flushed
        self.log_start = log_start
        self.high_watermark = high_watermark
        self.hint = hint
        self.epoch = epoch
        self.rejected_offset = rejected_offset

    def fields(self) -> tuple[Any, ...]:
        return (
            self.topic_id, self.partition, self.leader_epoch, self.rewinds, self.code, self.matched, self.flushed,
            self.log_start, self.high_watermark, self.hint, self.epoch, self.rejected_offset,
        )  # fmt: skip

    @property
    def start_fingerprint(self) -> int:
        """The fingerprint of `log_start` (L16), or -1."""
        return self.hint if self.code == OK else self.flushed

    @property
    def id(self) -> PartitionId:
        return tuple.__new__(PartitionId, (self.topic_id, self.partition))


class PeerFrame(_Message):
    """The pushes and acks that one broker sends to another in one message.

    `seq` numbers the sender's frames to this peer within its incarnation. `echo` is the highest `seq` received from the
    peer, or 0, so that each side knows which of its frames arrived (L8).
    """

    __slots__ = ("acks", "echo", "incarnation", "pushes", "sender", "seq")

    def __init__(
        self,
        sender: int,
        incarnation: int,
        seq: int,
        echo: int,
        pushes: tuple[PartitionPush, ...] = (),
        acks: tuple[PartitionAck, ...] = (),
    ) -> None:
        self.sender = sender
        self.incarnation = incarnation
        self.seq = seq
        self.echo = echo
        self.pushes = pushes
        self.acks = acks

    def fields(self) -> tuple[Any, ...]:
        return self.sender, self.incarnation, self.seq, self.echo, self.pushes, self.acks


def copy_if_small_slice(data: Buffer) -> Buffer:
    """Return `data` for long-term use, copying it if it is a small slice that would keep a large buffer alive."""
    return data if len(data) * 2 >= memoryview(memoryview(data).obj).nbytes else bytes(data)


def copy_if_empty(push: PartitionPush) -> PartitionPush | None:
    """Return a copy of an empty push to keep for later, or None if the push has a payload.

    The copy drops the empty slices, which would keep the frame's whole payload alive.
    """
    if push.data or push.producers:
        return None
    return push.with_payload(b"", b"")
