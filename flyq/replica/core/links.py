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
"""A peer is unreachable if it has confirmed no frame that was sent within this time (L8)."""
FRAME_BYTES = MIB
"""Limits the pushes that share a frame. A peer processes a frame without yielding, and 1 MiB can be 10,000 batches."""
CATCH_UP_BYTES = 8 * MIB
"""Limits in-flight catch-up pushes, those to replicas outside the quorum, per peer and across partitions. Pushes to
quorum members do not count, or busy partitions would starve the replicas that are catching up."""
ROOM_SECONDS = 0.02
"""The minimum wait before a partition tries again to push to a backlogged peer."""
TURN_SECONDS = 0.0005
"""Spaces the retries of partitions that wait for one peer: there may be thousands, and it may never respond."""
_REMEMBERED = 4_096
"""The most in-flight frames tracked per peer. Covers 3 s (L8) at a thousand frames a second."""


class _Sent(msgspec.Struct, frozen=True, gc=False):
    """A frame in flight.

    When the peer echoes `seq`, it has received everything sent up to the time `at`. `pushed` is the running total of
    catch-up bytes sent up to and including this frame.
    """

    seq: int
    at: float
    pushed: int


class Link:
    """Numbers the frames to one peer and tracks which of them it has processed."""

    def __init__(self, me: int, incarnation: int, now: float) -> None:
        self.reached_at = now
        """The send time of the newest frame that the peer has confirmed."""
        self.heard_incarnation = 0
        self._me = me
        self._incarnation = incarnation
        self._seq = 0
        self._sent: deque[_Sent] = deque()
        self._sent_at = self._seen_at = self._turn = float("-inf")
        self._heard_seq = 0
        self._pushed = self._framed = self._seen = 0
        """Running totals of catch-up bytes: queued, packed into frames, and confirmed by the peer."""

    @property
    def heartbeat_at(self) -> float:
        """When the next heartbeat is due, if nothing else is sent."""
        return self._sent_at + HEARTBEAT_SECONDS

    def heartbeat_due(self, now: float) -> bool:
        """Return whether nothing has been sent for a heartbeat interval."""
        return now - self._sent_at >= HEARTBEAT_SECONDS

    def frames(self, pushes: list[PartitionPush], acks: list[PartitionAck], now: float) -> list[PeerFrame]:
        """Pack pushes and acks into as few frames as the limits allow, but at least one."""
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
            self._framed = min(self._framed + size, self._pushed)  # counted as if catch-up pushes came first
            first, pushes = tuple(pushes[:taken]), pushes[taken:]
            some, acks = tuple(acks[:MAX_ENTRIES]), acks[MAX_ENTRIES:]
            # Only the echo of the last frame confirms everything sent up to now.
            result.append(self._frame(first, some, before if pushes or acks else now))
        return result

    def _frame(self, pushes: tuple[PartitionPush, ...], acks: tuple[PartitionAck, ...], at: float) -> PeerFrame:
        self._seq += 1
        if len(self._sent) == _REMEMBERED:
            self._sent.pop()  # keep the oldest entries, or the echoes of a lagging peer would never match one
        self._sent.append(_Sent(self._seq, at, self._framed))
        return PeerFrame(self._me, self._incarnation, self._seq, self._heard_seq, pushes, acks)

    def heard(self, frame: PeerFrame) -> bool:
        """Record a received frame. Returns False if it is from an outdated incarnation and must be dropped."""
        if frame.incarnation < self.heard_incarnation:
            return False
        if frame.incarnation > self.heard_incarnation:
            self.heard_incarnation, self._heard_seq = frame.incarnation, 0
        self._heard_seq = max(self._heard_seq, frame.seq)
        # An echo above `_seq` refers to this broker's previous incarnation.
        while self._sent and self._sent[0].seq <= frame.echo <= self._seq:
            sent = self._sent.popleft()
            self._seen_at = sent.at
            if sent.at > self.reached_at:
                self.reached_at = sent.at
            if sent.pushed > self._seen:
                self._seen = sent.pushed
        return True

    def pushed(self, size: int) -> None:
        """Account for a catch-up push of `size` bytes that is queued for the next frames."""
        self._pushed += size

    def has_room(self) -> bool:
        """Return whether another catch-up push may be sent."""
        return self._pushed - self._seen < CATCH_UP_BYTES

    def next_turn(self, now: float) -> float:
        """Return a retry time for a partition that is waiting for the peer, staggered after the previous one."""
        self._turn = max(now + ROOM_SECONDS, self._turn + TURN_SECONDS)
        return self._turn

    def has_seen(self, at: float) -> bool:
        """Return whether the peer has processed everything sent up to the time `at`."""
        return self._seen_at >= at

    def lost(self) -> None:
        """Forget the frames in flight and the retry schedule, because the connection broke."""
        self._sent.clear()
        self._seen = self._pushed
        self._turn = float("-inf")

    def noted(self, now: float) -> None:
        """Restart the reachability timeout, because the peer's metadata has changed."""
        self.reached_at = max(self.reached_at, now)

    def is_reached(self, now: float) -> bool:
        """Return whether the peer counts as reachable (L8)."""
        return now - self.reached_at < UNREACHED_SECONDS
