"""Decide whether a flush waits for the clients that the previous flush has just answered (L15, O1).

Clients that each wait for their response settle into two halves: one arrives just after the other's flush has begun,
and so waits for two flushes. A short wait lets all of them share one. It would only delay clients that pause or send at
their own rate, so a flush waits only while the answered clients usually do return in time.
"""

from __future__ import annotations

from math import ceil, inf

ENOUGH_FRACTION = 0.75
"""The fraction of the clients or requests that stands for all of them, so that a few slow ones do not delay the rest.
It exceeds one half, because the wait must join two halves."""
WINDOW_FRACTION = 0.5
"""The time that clients have to return, as a fraction of the commit time. If one half waits longer than this, it loses
more than the other half saves. Requests at a steady rate reach only this fraction, and so miss `ENOUGH_FRACTION`."""
MIN_WINDOW_SECONDS = 0.001
"""The resolution of the event loop's timers."""
MAX_WINDOW_SECONDS = 0.003
"""Enough for dozens of clients in a local network. It limits what a request can lose by the wait."""
MAX_SCORE = 7
WAIT_FROM_SCORE = 4
"""The score rises by one when the clients return in time, and falls by one when they do not. A chance burst therefore
starts no waiting, one late return does not end it, and four flushes suffice to follow a change of the load."""


class ReturningClients:
    """Observes whether answered clients return, also while nothing waits for them.

    Call `answered` after a flush, and `returned` for each answered client that sends again before `window_end`.
    """

    def __init__(self) -> None:
        self.window_end = -inf
        """Until when a return counts. It is `-inf` once enough clients have returned."""
        self.wait_until = -inf
        """The next flush should not begin before this time."""
        self._missing = 0
        self._score = 0

    def answered(self, clients: int, commit_seconds: float, now: float) -> None:
        """Begin to expect `clients`, whose requests took `commit_seconds` from the start of their flush."""
        if self._missing:
            self._score = max(self._score - 1, 0)
        self._missing = ceil(clients * ENOUGH_FRACTION)
        window_seconds = min(max(commit_seconds * WINDOW_FRACTION, MIN_WINDOW_SECONDS), MAX_WINDOW_SECONDS)
        self.window_end = now + window_seconds
        self.wait_until = self.window_end if self._score >= WAIT_FROM_SCORE else -inf

    def returned(self) -> None:
        """Count one client, and end the wait if it was the last one needed."""
        self._missing -= 1
        if not self._missing:
            self._score = min(self._score + 1, MAX_SCORE)
            self.window_end = -inf
            self.wait_until = -inf
