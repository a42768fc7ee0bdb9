"""Decides which row of a group runs next, and when to give up on one."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from bench.headline.plan import Row
from bench.published.plan import Group
from bench.published.results import FAILED, WARM_UP

_MAX_FAILURES = 2
_MIN_REPEATS = 4
"""How many rejected runs a row may repeat after its group's time has ended."""


def allowance(group: Group, later: Sequence[Group], remaining: float) -> float:
    """Return the seconds during which a group may repeat runs: its estimate and half of the spare time."""
    spare = remaining - group.estimate - sum(other.estimate for other in later)
    return group.estimate + max(spare, 0) / 2


class Turns:
    """A row repeats a rejected run before the next row's turn, so the runs that count alternate."""

    def __init__(self, rows: Sequence[Row], rounds: int, repeat_until: float) -> None:
        self._pending = list(rows) * rounds
        self._repeat_until = repeat_until
        self._late_repeats: Counter[Row] = Counter()
        self._failures: Counter[Row] = Counter()
        self.broken: set[Row] = set()
        """The rows that were dropped because they kept failing."""

    def next(self) -> Row | None:
        return self._pending[0] if self._pending else None

    def record(self, rejection: str, now: float) -> None:
        """Record why the run of the row from `next` was rejected, or an empty string if it counts."""
        row = self._pending[0]
        if not rejection:
            del self._pending[0]
        elif rejection == FAILED:
            self._failures[row] += 1
            if self._failures[row] >= _MAX_FAILURES:
                self.broken.add(row)
        elif rejection != WARM_UP and now > self._repeat_until:
            self._late_repeats[row] += 1
        if row in self.broken or self._late_repeats[row] > _MIN_REPEATS:
            self._pending = [other for other in self._pending if other != row]
