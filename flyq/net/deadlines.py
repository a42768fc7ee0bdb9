"""Decide when a connection has timed out. No I/O; times are event loop seconds."""

from __future__ import annotations

from flyq.model import limits
from flyq.model.errors import BrokerBusy, FlyqError, RequestTimedOut


class Deadlines:
    """What a peer is doing, and since when; the connection keeps the fields up to date. None = it is not doing that."""

    __slots__ = ("ends_at", "failed_at", "frame_began", "greeted", "made", "paused_at", "waits_since")

    def __init__(self, now: float) -> None:
        self.made = now
        self.greeted = False
        """Its first whole frame has come."""
        self.frame_began: float | None = None
        self.waits_since: float | None = None
        """A frame of it waits for memory."""
        self.paused_at: float | None = None
        """It takes none of its answers."""
        self.ends_at: float | None = None
        """It was told why it is closed."""
        self.failed_at: float | None = None
        """It will be closed when its writes in flight have finished."""

    def granted(self, now: float) -> float:
        """The frame that waited for memory has it; for how long it waited."""
        since, self.waits_since = self.waits_since, None
        return now - since if since is not None else 0.0

    def is_stuck(self, now: float) -> bool:
        """It takes nothing any more: not worth another word."""
        if self.ends_at is not None:
            return now - self.ends_at > limits.STALL_TIMEOUT_MS / 1000
        since = self.paused_at if self.failed_at is None else self.failed_at
        return since is not None and now - since > 6 * limits.STALL_TIMEOUT_MS / 1000

    def broken(
        self, now: float, last_received: float, is_read: bool, patience: float, unacknowledged: bool = False
    ) -> FlyqError | None:
        """What to tell a peer before it is closed, or None. A frame may pause for `patience` while its socket is
        read; while it waits for memory the broker is the slow one, but not for ever, unless the peer sends
        `unacknowledged` writes, which closing would lose."""
        if self.ends_at is not None or self.paused_at is not None:
            return None
        if not self.greeted and now - self.made > limits.HELLO_TIMEOUT_MS / 1000:
            return RequestTimedOut("timed out waiting for the first frame")
        if self.waits_since is not None:
            if not unacknowledged and now - self.waits_since > limits.MEMORY_TIMEOUT_MS / 1000:
                return BrokerBusy("timed out waiting for memory for a request of this size; retry with backoff")
        elif self.frame_began is not None and is_read:
            if now - last_received > patience:
                return RequestTimedOut("timed out waiting for the rest of a frame")
            if now - self.frame_began > limits.FRAME_TIMEOUT_MS / 1000:
                return RequestTimedOut("a frame took too long to arrive")
        return None
