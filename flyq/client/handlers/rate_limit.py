"""Decides when a run with `rate_limit` may start another attempt. No I/O; times are monotonic seconds."""

from __future__ import annotations

import re
from math import inf
from typing import NamedTuple

from flyq.model.errors import UsageError

_FORM = re.compile(r"([0-9]{1,9}(?:\.[0-9]{1,9})?)/([smh])")
_UNIT_SECONDS = {"s": 1.0, "m": 60.0, "h": 3600.0}
_SLACK_SECONDS = 0.01
"""An attempt that starts this late does not delay the next ones. Otherwise each late timer would lower the rate."""


class Rate(NamedTuple):
    attempts: float
    seconds: float

    @classmethod
    def parse(cls, name: str, text: object) -> Rate:
        """Raises `UsageError`, which calls the setting `name`."""
        if (match := _FORM.fullmatch(text) if isinstance(text, str) else None) is None or not float(match[1]):
            raise UsageError(
                f"{name} must be a positive number of calls per second, minute or hour, such as '5/s', '100/m' or "
                f"'2.5/h', not {text!r}"
            )
        return cls(float(match[1]), _UNIT_SECONDS[match[2]])


class RateLimit:
    """Spaces attempts evenly, so that no period has more than the rate allows. Idle time earns no burst."""

    def __init__(self, rate: Rate) -> None:
        self._interval = (rate.seconds + _SLACK_SECONDS) / rate.attempts  # longer, to make up for the slack
        self._due = -inf

    def delay(self, now: float) -> float:
        """Return the seconds until the next attempt may start, or 0."""
        return max(0.0, self._due - now)

    def available(self, now: float, within: float = 0.0) -> int:
        """Return how many attempts may start now, or `within` this many seconds."""
        spare = now + within - max(self._due, now - _SLACK_SECONDS)
        return 0 if spare < 0 else 1 + int(spare / self._interval)

    def started(self, now: float) -> None:
        self._due = max(self._due, now - _SLACK_SECONDS) + self._interval
