"""Decide when a connection has timed out. No I/O; times are event loop seconds.

Release builds compile this module with mypyc; see CONTRIBUTING.md for the rules.
"""

from __future__ import annotations

from flyq.model import limits
from flyq.model.errors import BrokerBusy, FlyqError, RequestTimedOut


class Deadlines:
    """The times at which a connection entered the states that can time out. A time is None outside its state.

    The connection keeps the fields up to date.
    """

    __slots__ = (
        "closing_since",
        "connected_at",
        "failed_at",
        "frame_started_at",
        "has_first_frame",
        "hello_timeout",
        "memory_wait_since",
        "paused_at",
    )

    def __init__(self, now: float, hello_timeout: float = limits.HELLO_TIMEOUT_MS / 1000) -> None:
        self.connected_at = now
        self.hello_timeout = hello_timeout
        self.has_first_frame = False
        """Whether the first complete frame has arrived."""
        self.frame_started_at: float | None = None
        self.memory_wait_since: float | None = None
        """When a frame began to wait for room in the request memory budget."""
        self.paused_at: float | None = None
        """When writing was paused because the peer is not reading its responses."""
        self.closing_since: float | None = None
        """When the connection began to close."""
        self.failed_at: float | None = None
        """When the connection failed. It closes once its writes in flight have finished."""

    def none_running(self) -> bool:
        """Return whether the connection is in no state that can time out."""
        return (
            self.has_first_frame
            and self.frame_started_at is None
            and self.memory_wait_since is None
            and self.paused_at is None
            and self.closing_since is None
            and self.failed_at is None
        )

    def end_memory_wait(self, now: float) -> float:
        """End a frame's wait for memory, and return how long it waited."""
        since, self.memory_wait_since = self.memory_wait_since, None
        return now - since if since is not None else 0.0

    def is_stuck(self, now: float) -> bool:
        """Return whether the connection has been blocked or closing for so long that it must be aborted."""
        if self.closing_since is not None:
            return now - self.closing_since > limits.STALL_TIMEOUT_MS / 1000
        since = self.paused_at if self.failed_at is None else self.failed_at
        return since is not None and now - since > 6 * limits.STALL_TIMEOUT_MS / 1000

    def timeout_error(
        self, now: float, last_received: float, is_reading: bool, stall_timeout: float, sends_acks0_writes: bool = False
    ) -> FlyqError | None:
        """Return the timeout error to send before closing the connection, or None.

        `is_reading` says whether the broker is reading the socket. Only then does a partly received frame time out:
        after `stall_timeout` seconds without data, or when it has taken too long in total.

        A frame that waits for memory has a separate timeout, because the client is not at fault. That timeout does not
        apply if the client sends acks=0 writes, since closing would lose them.
        """
        if self.closing_since is not None or self.paused_at is not None:
            return None
        if not self.has_first_frame and now - self.connected_at > self.hello_timeout:
            return RequestTimedOut("timed out waiting for the first frame")
        if self.memory_wait_since is not None:
            if not sends_acks0_writes and now - self.memory_wait_since > limits.MEMORY_TIMEOUT_MS / 1000:
                return BrokerBusy("timed out waiting for memory for a request of this size; retry with backoff")
        elif self.frame_started_at is not None and is_reading:
            if now - last_received > stall_timeout:
                return RequestTimedOut("timed out waiting for the rest of a frame")
            if now - self.frame_started_at > limits.FRAME_TIMEOUT_MS / 1000:
                return RequestTimedOut("a frame took too long to arrive")
        return None
