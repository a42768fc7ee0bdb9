"""Decides whether a handler's calls are so short that one thread is enough. No I/O; durations are arguments."""

from __future__ import annotations

SHORT_SECONDS = 0.0001
_SAMPLE = 32
"""The fewest calls from which to decide. One long call among them may only have been preempted."""


class CallLengths:
    """`total` is the number of calls so far."""

    def __init__(self) -> None:
        self.total = 0
        self._long = 0
        self._decided_at = 0
        self._are_short = False

    def add(self, seconds: float) -> None:
        self.total += 1
        if seconds >= SHORT_SECONDS:
            self._long += 1

    def note_blocked(self) -> None:
        """Note that no call has returned for a while."""
        self._decide(False)

    def are_short(self) -> bool:
        """Whether nearly all of the recent calls were short."""
        count = self.total - self._decided_at
        if self._long * _SAMPLE > max(count, _SAMPLE):
            self._decide(False)
        elif count >= _SAMPLE:
            self._decide(True)
        return self._are_short

    def _decide(self, are_short: bool) -> None:
        self._are_short, self._decided_at, self._long = are_short, self.total, 0
