"""Detect resource growth by comparing the last sixth of each time series with its second sixth.

The first sixth is warm-up. Medians are compared, so that a short machine stall cannot change the verdict.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from statistics import median
from typing import NamedTuple

import msgspec

POINTS = 120
LEAST = 6
"""Samples that can be compared: one in each sixth."""
Curves = dict[str, list[float]]
"""By name, all of the same length; `minutes` says when."""


class Bound(NamedTuple):
    """How far a curve may rise between the two sixths: a share of what it was, or `least` where that is more."""

    share: float
    least: float


BOUNDS = {
    "in use": Bound(0.05, 8.0),
    "resident": Bound(0.05, 64.0),  # what was freed after a peak is kept, up to 62 MiB: see flyq/host/allocator.py
    "descriptors": Bound(0.0, 4.0),
    "replica lag": Bound(0.5, 0.5),
    "reader lag": Bound(0.5, 0.5),
    "commit lag": Bound(0.5, 1.0),
}
"""By the first words of a curve's name. Others are told, not judged."""

UNITS = {
    "in use": "MiB", "resident": "MiB", "descriptors": "", "threads": "", "cpu": "cores", "disk": "MiB",
    "replica lag": "s", "reader lag": "s", "commit lag": "s", "written": "records/s",
    "acknowledged": "ms", "received": "ms",
}  # fmt: skip


class Judged(msgspec.Struct):
    """What became of one curve."""

    name: str
    unit: str
    early: float
    """Median of the second sixth."""
    late: float
    """Median of the last sixth."""
    highest: float
    """Since the second sixth began."""
    per_hour: float
    """Rise from one to the other, as if it went on for an hour."""
    allowed: float | None
    """The most that `late` may be; None = it is told only."""

    @property
    def is_flat(self) -> bool:
        """Within its bound, if it has one."""
        return self.allowed is None or self.late <= self.allowed


def kind(name: str) -> str:
    """`resident` of `resident broker 1`."""
    return next(known for known in UNITS if name.startswith(known))


def judge(curves: Mapping[str, Sequence[float]]) -> list[Judged]:
    """Every curve but the clock; nothing of fewer than `LEAST` samples."""
    minutes = curves["minutes"]
    sixth = len(minutes) // LEAST
    if not sixth:
        return []
    early, late = slice(sixth, 2 * sixth), slice(-sixth, None)
    hours = (median(minutes[late]) - median(minutes[early])) / 60
    found = []
    for name, values in curves.items():
        if name == "minutes":
            continue
        first, last = median(values[early]), median(values[late])
        bound = BOUNDS.get(kind(name))
        allowed = first + max(first * bound.share, bound.least) if bound else None
        found.append(Judged(name, UNITS[kind(name)], first, last, max(values[sixth:]), (last - first) / hours, allowed))
    return found


def condense(curves: Mapping[str, Sequence[float]], points: int = POINTS) -> Curves:
    """At most `points` of each curve: medians of neighbours, as many for each point."""
    each = -(-len(curves["minutes"]) // points) or 1
    return {
        name: [round(median(values[at : at + each]), 3) for at in range(0, len(values), each)]
        for name, values in curves.items()
    }
