"""The rule by which `flyq doctor` and the dashboard report a consumer group as lagging."""

from __future__ import annotations

GROUP_LATE_SECONDS = 300
"""The Prometheus alert FlyqGroupLate (deploy/prometheus/alerts.yml) has the same threshold."""


def is_lagging(lag_seconds: float) -> bool:
    """Return whether a group needs attention, given the age of its oldest uncommitted record in a partition."""
    return lag_seconds > GROUP_LATE_SECONDS
