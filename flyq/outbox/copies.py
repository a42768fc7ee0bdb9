"""Tells a copy of a database from one that has moved. Both have the original's identity in another location. No I/O.

A copy must not use that identity: its relay would displace the original's. A moved database must keep it, because the
checkpoints name rows that are already published. A displaced database that gets new rows has not moved, and returns.
"""

from __future__ import annotations

MIN_ABSENCE_SECONDS = 60.0


class MoveDetector:
    """A database has moved once the original's relays are absent for a minute, and for as long as they were seen."""

    def __init__(self) -> None:
        self._present_seconds = self._absent_seconds = 0.0

    def observe(self, original_has_relays: bool, seconds: float) -> None:
        if original_has_relays:
            self._present_seconds += seconds
        self._absent_seconds = 0.0 if original_has_relays else self._absent_seconds + seconds

    @property
    def seconds_left(self) -> float:
        return max(MIN_ABSENCE_SECONDS, self._present_seconds) - self._absent_seconds


def copy_message(name: str, location: str, original: str) -> str:
    return (
        f"{name} belongs to the database {original}, so nothing is published from {location}. In whichever is the "
        "copy, empty the tables flyq_outbox and flyq_outbox_identity. If the database has moved, stop its old relays"
    )
