"""Replication frames. `frame_codec` has their wire format.

A frame carries pushes for partitions that the sender leads and acks for those it follows. An empty frame is a heartbeat
(L3).
"""

from __future__ import annotations

from typing import Final

import msgspec

from flyq.host.filesystem import Buffer
from flyq.model.ids import PartitionId

MAX_ENTRIES: Final = 2_000
"""The maximum number of pushes, and of acks, in one frame. Bounds the work of decoding it."""
NONE: Final = -1
"""An absent or unknown offset or epoch."""

# Ack codes (F1, F3, L14). Every code except `OK` is a rejection (nack).
OK: Final = 0
GAP: Final = 1
DIVERGED: Final = 2
FENCED: Final = 3
NOT_READY: Final = 4
AHEAD: Final = 5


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
