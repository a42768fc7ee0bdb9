"""The reasons that health checks give for a broker that cannot write."""

from __future__ import annotations

from collections.abc import Collection
from typing import Protocol

from flyq.health import codes

LOW_DISK_FRACTION = 0.05
"""A broker reports a disk with less free space than this as a problem."""


class DiskState(Protocol):
    """The state of a broker's disk, taken either from the broker itself or from the cluster metadata."""

    @property
    def disk_full(self) -> bool: ...

    @property
    def disk_stalled(self) -> bool: ...


def disk_reasons(state: DiskState, reported: Collection[str] = ()) -> list[tuple[str, str]]:
    """Return the code and text of each reason why a broker cannot write, except for codes already `reported`."""
    all_reasons = [(codes.DISK_FULL, "the disk is full, so the broker refuses records")] if state.disk_full else []
    if state.disk_stalled:
        all_reasons.append((codes.DISK_STALLED, "the disk is hung or very slow"))
    return [(code, text) for code, text in all_reasons if code not in reported]
