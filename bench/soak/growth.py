"""Detect resource growth by comparing the last sixth of each time series with its second sixth.

The first sixth is warm-up. Medians are compared, so that a short machine stall cannot change the verdict.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from statistics import median
from typing import NamedTuple

import msgspec

MAX_POINTS = 120
MIN_SAMPLES = 6
"""One in each sixth of the run."""
Series = dict[str, list[float]]
"""Time series by name, all of the same length. `minutes` holds the times of the samples."""


class GrowthLimit(NamedTuple):
    """The allowed increase between the two sixths: a fraction of the early value, but at least `minimum`."""

    fraction: float
    minimum: float


GROWTH_LIMITS = {
    "in use": GrowthLimit(0.05, 8.0),
    "resident": GrowthLimit(0.05, 64.0),  # up to 62 MiB of freed memory is retained; see flyq/host/allocator.py
    "descriptors": GrowthLimit(0.0, 4.0),
    "replica lag": GrowthLimit(0.5, 0.5),
    "reader lag": GrowthLimit(0.5, 0.5),
    "commit lag": GrowthLimit(0.5, 1.0),
}
"""By the prefix of a series' name. Other series are reported but cannot fail the test."""

UNITS = {
    "in use": "MiB", "resident": "MiB", "descriptors": "", "threads": "", "cpu": "cores", "disk": "MiB",
    "replica lag": "s", "reader lag": "s", "commit lag": "s", "written": "records/s",
    "acknowledged": "ms", "received": "ms",
}  # fmt: skip


class Trend(msgspec.Struct):
    """How one series changed during the run."""

    name: str
    unit: str
    early: float
    """Median of the second sixth."""
    late: float
    """Median of the last sixth."""
    highest: float
    """The maximum after the warm-up."""
    per_hour: float
    """The increase from `early` to `late`, extrapolated to one hour."""
    limit: float | None
    """The maximum for `late`, or None if there is no limit."""

    @property
    def is_within_limit(self) -> bool:
        return self.limit is None or self.late <= self.limit


def kind_of(name: str) -> str:
    """Return the prefix of a series' name, such as `resident` for `resident broker 1`."""
    return next(known for known in UNITS if name.startswith(known))


def find_trends(series: Mapping[str, Sequence[float]]) -> list[Trend]:
    """Return the trend of every series, or an empty list with fewer than `MIN_SAMPLES` samples."""
    minutes = series["minutes"]
    sixth = len(minutes) // MIN_SAMPLES
    if not sixth:
        return []
    early, late = slice(sixth, 2 * sixth), slice(-sixth, None)
    hours = (median(minutes[late]) - median(minutes[early])) / 60
    trends = []
    for name, values in series.items():
        if name == "minutes":
            continue
        first, last = median(values[early]), median(values[late])
        growth = GROWTH_LIMITS.get(kind_of(name))
        limit = first + max(first * growth.fraction, growth.minimum) if growth else None
        per_hour = (last - first) / hours
        trends.append(Trend(name, UNITS[kind_of(name)], first, last, max(values[sixth:]), per_hour, limit))
    return trends


def downsample(series: Mapping[str, Sequence[float]], points: int = MAX_POINTS) -> Series:
    """Reduce each series to at most `points` values, each the median of consecutive samples."""
    step = -(-len(series["minutes"]) // points) or 1
    return {
        name: [round(median(values[start : start + step]), 3) for start in range(0, len(values), step)]
        for name, values in series.items()
    }
