"""Decides which repeated warnings are logged. No I/O."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

INTERVAL_SECONDS = 60.0
BURST = 5
"""How many warnings with one key are logged in an interval."""
_MAX_KEYS = 1_000

Key = tuple[str, str]


class Admitted(NamedTuple):
    """`omitted` counts the warnings since the previous one that was logged. `is_last` ends an interval's burst."""

    omitted: int
    is_last: bool


@dataclass(slots=True)
class _Interval:
    start: float
    count: int = 0


class Repeats:
    """Counts warnings by key. Concurrent callers can only make a count inexact."""

    def __init__(self) -> None:
        self._intervals: dict[Key, _Interval] = {}

    def admit(self, key: Key, now: float) -> Admitted | None:
        """Count a warning. Return None if it must be omitted."""
        interval, omitted = self._intervals.get(key), 0
        if interval is None or now - interval.start >= INTERVAL_SECONDS:
            omitted = 0 if interval is None else max(0, interval.count - BURST)
            if len(self._intervals) >= _MAX_KEYS:  # forget first the keys that have nothing to report
                kept = [item for item in self._intervals.copy().items() if item[1].count > BURST]
                self._intervals = dict(kept[-_MAX_KEYS // 2 :])
            interval = self._intervals[key] = _Interval(now)
        interval.count += 1
        return None if interval.count > BURST else Admitted(omitted, interval.count == BURST)

    def take_omitted(self) -> dict[Key, int]:
        """Return the number of omitted warnings that no later one has reported, by key."""
        counts = {key: each.count - BURST for key, each in self._intervals.copy().items() if each.count > BURST}
        for key in counts:
            if (interval := self._intervals.get(key)) is not None:
                interval.count = BURST
        return counts
