"""Per-peer link state: delivered frames, last contact and heartbeat deadlines (L3, L8).

A frame is a numbered message between two brokers. It carries pushes (batches from a leader to a follower) and acks. A
heartbeat is an empty frame, sent per broker pair rather than per partition. Each frame also echoes the number of the
latest frame processed in the opposite direction. The echo confirms frames, and distinguishes lost from queued frames.

Release builds compile this module with mypyc; see CONTRIBUTING.md for the rules.
"""

from __future__ import annotations

from collections import deque
from typing import Final

from flyq.model.limits import MAX_READ_BATCHES, MIB
from flyq.records.batch_scan import count_batches
from flyq.records.header import HEADER_SIZE
from flyq.replica.core.catch_up import CatchUpWindow
from flyq.replica.core.messages import PartitionAck, PartitionPush, PeerFrame

HEARTBEAT_SECONDS: Final = 0.1
UNREACHABLE_SECONDS: Final = 3.0
"""A peer is unreachable if it has confirmed no frame that was sent within this time (L8)."""
FULL_LINK_SECONDS: Final = 5.0
"""A link counts as full for this long after it was last found so (B11), which lets its followers catch up."""
NEAR_SECONDS: Final = 0.003
STILL_NEAR_SECONDS: Final = 0.015
NEAR_EXPIRY_SECONDS: Final = 30.0
"""A peer becomes near with one round trip within the first time, and stays so until none has been within the second for
the third (L15). Load lengthens round trips, and must not end the rounds that relieve it."""
LINK_WINDOW_BYTES: Final = 16 * MIB
"""With this many bytes in flight to a peer, each partition sends one small push at a time (L12). Busy partitions would
otherwise overflow the send queue, and delay all others."""
FRAME_BYTES: Final = MIB
FRAME_ENTRIES: Final = 250
FRAME_BATCHES: Final = 2 * MAX_READ_BATCHES
"""Limit the pushes and acks in one frame, because a peer processes a frame without yielding to its event loop."""
_UNCOUNTED_BYTES: Final = min(FRAME_BYTES, FRAME_BATCHES * HEADER_SIZE)
"""Pushes of this total size are within the limits on bytes and batches, without counting."""
BACKLOG_RETRY_SECONDS: Final = 0.02
"""The minimum wait before a partition tries again to push to a backlogged peer."""
RETRY_SPACING_SECONDS: Final = 0.0005
"""The minimum interval between the retries of different partitions that wait for the same peer. Thousands of
partitions may be waiting, and the peer may never respond."""
_MAX_TRACKED_FRAMES: Final = 4_096
"""The most in-flight frames tracked per peer. At 1,000 frames a second, this covers `UNREACHABLE_SECONDS` (L8)."""


class _SentFrame:
    """A frame in flight.

    When the peer echoes `seq`, it has received everything sent up to the time `sent_at`. `pushed_bytes` is the
    running total of bytes pushed up to and including this frame.
    """

    __slots__ = ("pushed_bytes", "sent_at", "seq")

    def __init__(self, seq: int, sent_at: float, pushed_bytes: int) -> None:
        self.seq = seq
        self.sent_at = sent_at
        self.pushed_bytes = pushed_bytes


class Link:
    """Numbers the frames to one peer and tracks which of them it has processed."""

    def __init__(self, me: int, incarnation: int, now: float) -> None:
        self.reached_at = now
        """The send time of the newest frame that the peer has confirmed."""
        self.peer_incarnation = 0
        self.catch_up = CatchUpWindow()
        self._me = me
        self._incarnation = incarnation
        self._seq = self._confirmed_seq = 0
        self._sent: deque[_SentFrame] = deque()
        self._sent_at = self._confirmed_at = self._last_retry_at = self._full_at = float("-inf")
        self._near_until = float("-inf")
        self._received_seq = 0
        self._pushed_queued = self._pushed_framed = self._pushed_confirmed = 0
        """Running totals of pushed bytes: queued, packed into frames, and confirmed by the peer."""

    @property
    def heartbeat_at(self) -> float:
        """When the next heartbeat is due, if nothing else is sent."""
        return self._sent_at + HEARTBEAT_SECONDS

    @property
    def confirmed_bytes(self) -> int:
        """The running total of pushed bytes that are no longer in flight."""
        return self._pushed_confirmed

    def heartbeat_due(self, now: float) -> bool:
        """Return whether nothing has been sent for a heartbeat interval."""
        return now - self._sent_at >= HEARTBEAT_SECONDS

    def frames(self, pushes: list[PartitionPush], acks: list[PartitionAck], now: float) -> list[PeerFrame]:
        """Pack pushes and acks into as few frames as the limits allow, but at least one."""
        result: list[PeerFrame] = []
        previous_sent_at, self._sent_at = self._sent_at, now
        size = sum([push.size for push in pushes])
        fits = len(pushes) <= 1 or (size <= _UNCOUNTED_BYTES and len(pushes) <= FRAME_ENTRIES)
        if fits and len(acks) <= FRAME_ENTRIES and not self.catch_up.queued:
            return [self._frame(pushes, size, acks, now)]
        while pushes or acks or not result:
            count = size = batches = 0
            max_bytes = min(self.catch_up.push_bytes, FRAME_BYTES) if self.catch_up.queued else FRAME_BYTES
            for push in pushes[:FRAME_ENTRIES]:
                batches += count_batches(push.data, MAX_READ_BATCHES)
                if count and (size + push.size > max_bytes or batches > FRAME_BATCHES):
                    break
                size += push.size
                count += 1
            frame_pushes, pushes = pushes[:count], pushes[count:]
            frame_acks, acks = acks[:FRAME_ENTRIES], acks[FRAME_ENTRIES:]
            # The peer has received everything sent up to `now` only once it echoes the last frame, so the earlier
            # frames are recorded with the previous send time.
            result.append(self._frame(frame_pushes, size, frame_acks, previous_sent_at if pushes or acks else now))
            # Catch-up pushes are not marked, so the first bytes count as theirs, and the last frame takes the rest.
            self.catch_up.framed(self._seq, size if pushes else self.catch_up.queued, now)
        return result

    def _frame(self, pushes: list[PartitionPush], size: int, acks: list[PartitionAck], sent_at: float) -> PeerFrame:
        self._seq += 1
        if len(self._sent) == _MAX_TRACKED_FRAMES:
            # Replace the newest entry, not the oldest: a lagging peer echoes old frames, which must still be found
            # here.
            self._sent.pop()
        self._pushed_framed += size
        self._sent.append(_SentFrame(self._seq, sent_at, self._pushed_framed))
        return PeerFrame(self._me, self._incarnation, self._seq, self._received_seq, tuple(pushes), tuple(acks))

    def record_frame(self, frame: PeerFrame) -> bool:
        """Record a received frame. Returns False if it is from an outdated incarnation and must be dropped."""
        if frame.incarnation < self.peer_incarnation:
            return False
        if frame.incarnation > self.peer_incarnation:
            self.peer_incarnation, self._received_seq = frame.incarnation, 0
        self._received_seq = max(self._received_seq, frame.seq)
        # An echo above `_seq` refers to this broker's previous incarnation.
        while self._sent and self._sent[0].seq <= frame.echo <= self._seq:
            sent = self._sent.popleft()
            self._confirmed_seq, self._confirmed_at, self._pushed_confirmed = sent.seq, sent.sent_at, sent.pushed_bytes
            if sent.sent_at > self.reached_at:
                self.reached_at = sent.sent_at
        return True

    def measure_round_trip(self, now: float) -> None:
        """Call this after `record_frame`. The age of the newest confirmed frame is at least one round trip."""
        round_trip = now - self._confirmed_at
        if round_trip <= (STILL_NEAR_SECONDS if now < self._near_until else NEAR_SECONDS):
            self._near_until = now + NEAR_EXPIRY_SECONDS
        self.catch_up.observed(round_trip, now)
        if self.catch_up.in_flight:
            self.catch_up.confirmed(self._confirmed_seq, now)

    def is_near(self, now: float) -> bool:
        """Return whether an additional round trip to the peer costs little (L15)."""
        return now < self._near_until

    def add_pushed_bytes(self, size: int) -> None:
        """Account for any push of `size` bytes that is queued for the next frames."""
        self._pushed_queued += size

    def has_room(self) -> bool:
        """Return whether fewer than `LINK_WINDOW_BYTES` are in flight."""
        return self._pushed_queued - self._pushed_confirmed < LINK_WINDOW_BYTES

    def next_retry_at(self, now: float) -> float:
        """Return a retry time for a partition that is waiting for the peer. Each call returns a later time."""
        self._last_retry_at = max(now + BACKLOG_RETRY_SECONDS, self._last_retry_at + RETRY_SPACING_SECONDS)
        return self._last_retry_at

    def has_seen(self, sent_at: float) -> bool:
        """Return whether the peer has processed everything sent up to the time `sent_at`."""
        return self._confirmed_at >= sent_at

    def lost(self) -> None:
        """Forget the frames in flight and the retry schedule, because the connection broke."""
        self._sent.clear()
        self._pushed_confirmed = self._pushed_framed
        self.catch_up.lost()
        self._last_retry_at = float("-inf")

    def restart_timeout(self, now: float) -> None:
        """Restart the reachability timeout, because the peer's entry in the cluster metadata has changed."""
        self.reached_at = max(self.reached_at, now)

    def record_full(self, delivered_at: float) -> None:
        """Record that frames are late, but that data arrived in both directions at `delivered_at` (B11)."""
        self._full_at, self.reached_at = delivered_at, max(self.reached_at, delivered_at)

    def is_full(self, now: float) -> bool:
        """Return whether the link was recently found to be full (L12)."""
        return now - self._full_at < FULL_LINK_SECONDS

    def is_reachable(self, now: float) -> bool:
        """Return whether the peer counts as reachable (L8)."""
        return now - self.reached_at < UNREACHABLE_SECONDS
