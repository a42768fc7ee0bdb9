"""How fast a group may be joined: a member that comes and vanishes a thousand times a second costs its own group some
patience, and nobody else anything."""

from __future__ import annotations

BURST = 1_000.0
"""Joins at once: a whole group may start together."""
PER_SECOND = 20.0
MOST = 1_000
"""Groups that are remembered; forgotten are those that have not joined for longest."""


class JoinRateLimiter:
    """A bucket of joins for each group."""

    def __init__(self) -> None:
        self._left: dict[bytes, tuple[float, float]] = {}

    def may_join(self, group: bytes, now: float) -> bool:
        """One more join; False: not now."""
        left, at = self._left.pop(group, (BURST, now))
        left = min(BURST, left + (now - at) * PER_SECOND)
        allowed = left >= 1
        self._left[group] = (left - 1 if allowed else left, now)
        if len(self._left) > MOST:
            del self._left[next(iter(self._left))]
        return allowed
