"""How FlyQ's figure on a line compares with the other system's."""

from __future__ import annotations

from typing import NamedTuple

from bench.published.plan import Line
from bench.published.results import Results

_RESOURCES = ("memory", "broker_cpu")


class Comparison(NamedTuple):
    """Ratios that are above 1 if FlyQ is better: of the medians, and of the least and most favorable pair of runs."""

    ratio: float
    low: float
    high: float
    text: str

    @property
    def overlaps(self) -> bool:
        return self.low <= 1 <= self.high


def compare(results: Results, line: Line) -> Comparison:
    """Compare the two rows of a line that has a reference."""
    other, own = (results.figure(row, line.metric) for row in line.rows)
    top, bottom = (own, other) if line.metric == "rate" else (other, own)
    ratio = top.median / bottom.median
    better, worse = ("less", "more") if line.metric in _RESOURCES else ("faster", "slower")
    factor = max(ratio, 1 / ratio)
    text = "equal" if factor < 1.05 else f"{factor:.{1 if factor < 10 else 0}f}× {better if ratio > 1 else worse}"
    return Comparison(ratio, top.low / bottom.high, top.high / bottom.low, text)
