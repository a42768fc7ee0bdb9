"""Recognize a timestamp that was given in seconds instead of milliseconds."""

from __future__ import annotations

SECONDS_START = 10**9
SECONDS_END = 2**32
"""As seconds, the range is 2001 to 2106. As milliseconds, it is 12 January to 19 February 1970."""

_DAY_MS = 86_400_000


def seconds_problem(timestamp: int, name: str = "timestamp") -> str | None:
    """Return an error message if a timestamp is evidently in seconds.

    Retention would take such a record for decades old and delete it. Small numbers such as 5000 pass, and so does a
    date in 1970 without a time of day.

    Args:
        timestamp: What the user gave as milliseconds since 1970.
        name: The argument or field that holds it.

    Returns:
        The cause and the remedy, or None if the timestamp is plausible.
    """
    if not SECONDS_START < timestamp < SECONDS_END or timestamp % _DAY_MS == 0:
        return None
    return f"{name} {timestamp} is in seconds, but must be milliseconds since 1970; multiply it by 1000"
