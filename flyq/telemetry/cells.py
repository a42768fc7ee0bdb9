"""The values of one labelled series of a metric, which the hot path updates.

Release builds compile this module with mypyc; see CONTRIBUTING.md for the rules.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from typing import Any


class Cell:
    """One number. Add to `value` directly: `cell.value += 1`."""

    __slots__ = ("value",)

    def __init__(self) -> None:
        self.value: Any = 0  # not `float`: compiled code would convert an `int`, which is exported differently


class HistogramCell:
    """The non-cumulative bucket counts and the sum of the observed values."""

    __slots__ = ("bounds", "counts", "total")

    def __init__(self, bounds: Sequence[float]) -> None:
        self.bounds = bounds
        self.counts = [0] * (len(bounds) + 1)
        self.total = 0.0

    def observe(self, value: float) -> None:
        self.counts[bisect_left(self.bounds, value)] += 1
        self.total += value
