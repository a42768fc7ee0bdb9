"""Tells a thread that waits for a producer to close whether to keep waiting.

Such waits have a limit, in case the loop is blocked. On a loaded machine, one step of a healthy loop can outlast any
limit, so it must not end the delivery that a normal end promises.
"""

from __future__ import annotations

from collections.abc import Sequence

from flyq.client.events import log
from flyq.host.clock import SystemClock
from flyq.sync.inbox import Inbox

_clock = SystemClock()
_WARNING_SECONDS = 5.0


class FlushWatch:
    """Watches the final flushes of some producers, for one wait."""

    def __init__(self, inboxes: Sequence[Inbox]) -> None:
        self._inboxes = inboxes
        self._progress: dict[Inbox, tuple[int, int, int]] = {}
        self._began_at = _clock.monotonic()
        self._has_warned = False

    def active_at(self) -> float:
        """Return the monotonic time from which the wait's limit counts."""
        now = _clock.monotonic()
        stepped_at = max((inbox.writer.final_flush.active_at for inbox in self._inboxes), default=float("-inf"))
        delivering = [inbox for inbox in self._inboxes if self._is_delivering(inbox)]
        if not delivering:
            return stepped_at
        if not self._has_warned and now - max(stepped_at, self._began_at) >= _WARNING_SECONDS:
            self._has_warned = True
            log.warning(
                "closing is waiting for FlyQ's background thread, which is blocked or overloaded; to give up on the "
                "undelivered records after a fixed time, set the client's close_timeout_ms"
            )
        return now

    def _is_delivering(self, inbox: Inbox) -> bool:
        writer = inbox.writer
        if writer.final_flush.is_limited or inbox.has_ended or not inbox.buffered_bytes:
            return False
        if writer.settings.reports_failures:
            return True
        # Best effort must not hang a program, so it lasts only while records move.
        earlier = self._progress.get(inbox)
        self._progress[inbox] = (inbox.waiting_bytes, writer.buffered_bytes, writer.accumulator.appended)
        return self._progress[inbox] != earlier
