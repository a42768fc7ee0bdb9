"""The rule by which `flyq doctor` and the dashboard report a consumer group as lagging."""

from __future__ import annotations

GROUP_LATE_SECONDS = 300
"""The alert FlyqGroupLate has the same threshold."""


def is_lagging(lag_seconds: float) -> bool:
    """Return whether a group needs attention, given the age of its next uncommitted record in any one partition."""
    return lag_seconds > GROUP_LATE_SECONDS
