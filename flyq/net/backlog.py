"""Decide which connections in a TLS port's backlog get a handshake. No I/O; times are seconds on a monotonic clock.

The kernel hands out connections in order of arrival. Once the wait reaches the clients' timeout, each handshake would
go to a client that has left, or that leaves before it has logged in. So when the wait becomes too long, the waiting
connections are refused, and the handshakes go to clients that have just arrived.
"""

from __future__ import annotations

from flyq.model.limits import MAX_BACKLOG_WAIT_MS

SHORT_WAIT_SECONDS = 0.5
"""Refusals continue until the wait is this short."""
MAX_DEPARTURES = 32
"""The wait is also too long once this many clients have left since it was short, because timeouts differ."""


class BacklogPolicy:
    """Follows the connections of one listening socket, in the order in which they are accepted."""

    def __init__(self) -> None:
        self._busy_since: float | None = None
        self._departures = 0
        self._is_refusing = False

    def on_empty(self) -> None:
        """Record that no connection is waiting."""
        self._busy_since = None

    def must_refuse(self, now: float, waited: float, has_left: bool) -> bool:
        """Record a connection that has spent `waited` seconds in the backlog, and return whether to refuse it."""
        if self._busy_since is None:
            self._busy_since = now
        # The wait during a pause of an idle broker is no sign of overload.
        waited = min(waited, now - self._busy_since)
        if waited <= SHORT_WAIT_SECONDS:
            self._departures, self._is_refusing = 0, False
            return False
        self._departures += has_left
        self._is_refusing |= waited > MAX_BACKLOG_WAIT_MS / 1000 or self._departures >= MAX_DEPARTURES
        return self._is_refusing
