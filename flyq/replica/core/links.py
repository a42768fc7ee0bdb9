"""Per-peer link state: delivered frames, last contact and heartbeat deadlines (L3, L8).

A heartbeat is an empty frame, sent per broker pair rather than per partition. Each frame echoes the latest sequence
number that its sender processed, which distinguishes lost frames from queued ones.
"""

from __future__ import annotations

from collections import deque

import msgspec

from flyq.model.limits import MIB
from flyq.replica.core.messages import MAX_ENTRIES, PartitionAck, PartitionPush, PeerFrame

HEARTBEAT_SECONDS = 0.1
UNREACHED_SECONDS = 3.0
"""L8: a follower that nothing has reached for that long does not count."""
FRAME_BYTES = MIB
"""Of pushes that share a frame. A peer deals with a frame in one go, and of small batches a MiB has ten thousand."""
CATCH_UP_BYTES = 8 * MIB
"""Under way to a peer for all partitions together in which nobody waits for it; what somebody waits for does not
count, or they would never catch up beside partitions that are written all the time."""
ROOM_SECONDS = 0.02
"""One that has much to deal with is sent more after that, at the earliest."""
TURN_SECONDS = 0.0005
"""Between two partitions that look what a peer has dealt with: it may never answer, and thousands may wait for it."""
_REMEMBERED = 4_096
"""Frames under way to a peer: all that are sent in 3 s (L8), unless it is more than a thousand a second."""


class _Sent(msgspec.Struct, frozen=True, gc=False):
    """A frame. `at`: who has it has all that was sent until then; `pushed`: bytes of catching up until it."""

    seq: int
    at: float
    pushed: int


class Link:
    """One peer. `seq` numbers the frames to it; frames from an older incarnation than the newest heard are dropped."""

    def __init__(self, me: int, incarnation: int, now: float) -> None:
        self.reached_at = now
        """When the newest frame that the peer has shown to have was sent."""
        self.heard_incarnation = 0
        self._me = me
        self._incarnation = incarnation
        self._seq = 0
        self._sent: deque[_Sent] = deque()
        self._sent_at = self._seen_at = self._turn = float("-inf")
        self._heard_seq = 0
        self._pushed = self._framed = self._seen = 0
        """Bytes of pushes that nobody waits for: all, those that are in frames, those that the peer has dealt with."""

    @property
    def heartbeat_at(self) -> float:
        """When the next heartbeat is due, if nothing else is sent."""
        return self._sent_at + HEARTBEAT_SECONDS

    def heartbeat_due(self, now: float) -> bool:
        """Has nothing been sent for too long?"""
        return now - self._sent_at >= HEARTBEAT_SECONDS

    def frames(self, pushes: list[PartitionPush], acks: list[PartitionAck], now: float) -> list[PeerFrame]:
        """Pack pushes and acks into as few frames as their limits allow; at least one."""
        result: list[PeerFrame] = []
        before, self._sent_at = self._sent_at, now
        if len(pushes) <= 1 and len(acks) <= MAX_ENTRIES and self._framed == self._pushed:
            return [self._frame(tuple(pushes), tuple(acks), now)]
        while pushes or acks or not result:
            taken, size = 0, 0
            for push in pushes[:MAX_ENTRIES]:
                if taken and size + push.size > FRAME_BYTES:
                    break
                size += push.size
                taken += 1
            self._framed = min(self._framed + size, self._pushed)  # as if they came before what somebody waits for
            first, pushes = tuple(pushes[:taken]), pushes[taken:]
            some, acks = tuple(acks[:MAX_ENTRIES]), acks[MAX_ENTRIES:]
            # only who has the last of them has all that was sent until now
            result.append(self._frame(first, some, before if pushes or acks else now))
        return result

    def _frame(self, pushes: tuple[PartitionPush, ...], acks: tuple[PartitionAck, ...], at: float) -> PeerFrame:
        self._seq += 1
        if len(self._sent) == _REMEMBERED:
            self._sent.pop()  # not the oldest: of a peer that is further behind nothing would ever count as seen
        self._sent.append(_Sent(self._seq, at, self._framed))
        return PeerFrame(self._me, self._incarnation, self._seq, self._heard_seq, pushes, acks)

    def heard(self, frame: PeerFrame) -> bool:
        """Take note of a frame; False when it is of an older life of the peer than one heard before."""
        if frame.incarnation < self.heard_incarnation:
            return False
        if frame.incarnation > self.heard_incarnation:
            self.heard_incarnation, self._heard_seq = frame.incarnation, 0
        self._heard_seq = max(self._heard_seq, frame.seq)
        while self._sent and self._sent[0].seq <= frame.echo <= self._seq:  # beyond it: of this broker's life before
            sent = self._sent.popleft()
            self._seen_at = sent.at
            if sent.at > self.reached_at:
                self.reached_at = sent.at
            if sent.pushed > self._seen:
                self._seen = sent.pushed
        return True

    def pushed(self, size: int) -> None:
        """A push with `size` bytes, for which nobody waits, will be in one of the next frames."""
        self._pushed += size

    def has_room(self) -> bool:
        """For pushes that nobody waits for: has the peer dealt with most of those it was sent?"""
        return self._pushed - self._seen < CATCH_UP_BYTES

    def next_turn(self, now: float) -> float:
        """When a partition that must wait for the peer may look again: one after the other."""
        self._turn = max(now + ROOM_SECONDS, self._turn + TURN_SECONDS)
        return self._turn

    def has_seen(self, at: float) -> bool:
        """Has the peer dealt with all that was sent until then?"""
        return self._seen_at >= at

    def lost(self) -> None:
        """The connection broke: nothing is under way any more, and nobody waits for it."""
        self._sent.clear()
        self._seen = self._pushed
        self._turn = float("-inf")

    def noted(self, now: float) -> None:
        """Metadata says something new of the peer: it has the whole time to be reached."""
        self.reached_at = max(self.reached_at, now)

    def is_reached(self, now: float) -> bool:
        """L8."""
        return now - self.reached_at < UNREACHED_SECONDS
