"""Decides which transactions need an operator's attention, for `flyq doctor` and the dashboard."""

from __future__ import annotations

from flyq.model.messages.transaction import TransactionInfo

LONG_OPEN_SECONDS = 300
"""An open transaction blocks `read_committed` consumers, so this equals the threshold for a lagging consumer group."""
MARKER_LATE_SECONDS = 30
"""Markers normally take milliseconds. This leaves time to elect a partition leader and a controller."""


def is_open_too_long(info: TransactionInfo) -> bool:
    """Whether the open transaction has reached the threshold of the FlyqTransactionOpen alert."""
    return info.age_ms > LONG_OPEN_SECONDS * 1000


def has_late_markers(info: TransactionInfo) -> bool:
    """Whether a commit or abort has lacked markers for longer than the FlyqTransactionMarkers alert allows."""
    return info.unmarked_ms > MARKER_LATE_SECONDS * 1000
