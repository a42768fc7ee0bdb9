"""Decides which transactions need an operator's attention, for `flyq doctor` and the dashboard."""

from __future__ import annotations

from flyq.model.messages.transaction import TransactionInfo

LONG_OPEN_SECONDS = 300
"""Readers wait for an open transaction, so this equals the time after which a group is late."""
MARKER_LATE_SECONDS = 30
"""Markers normally take milliseconds. This allows for the election of a partition leader and a controller."""


def is_open_too_long(info: TransactionInfo) -> bool:
    """Whether the open transaction has reached the threshold of the FlyqTransactionOpen alert."""
    return info.age_ms > LONG_OPEN_SECONDS * 1000


def has_late_markers(info: TransactionInfo) -> bool:
    """Whether a decision has waited for its markers as long as the FlyqTransactionMarkers alert allows."""
    return info.unmarked_ms > MARKER_LATE_SECONDS * 1000
