"""A confidence interval for the ratio of two versions that were measured alternately.

Background load affects both measurements of a run about equally, so their ratio is more reliable than either one. By
the sign test, the true ratio lies between the n-th lowest and n-th highest of the runs' ratios, except with probability
at most `ALPHA`, for any noise distribution. A difference is significant only if this interval excludes 1.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from fractions import Fraction
from statistics import median
from typing import NamedTuple

ALPHA = Fraction(1, 200)
"""Small because there are dozens of benchmarks. Even so, one comparison in six may show a false difference."""
MIN_RUNS = math.ceil(math.log2(2 / ALPHA))
"""With fewer runs, even the range of all ratios is not a confidence interval at this level."""


class PairedRun(NamedTuple):
    """One run of both versions. Each field is a median over time slices, so `ratio` can differ from `head / base`."""

    base: float
    head: float
    ratio: float


class Comparison(NamedTuple):
    """The medians over all runs, and the confidence interval of the ratio."""

    base: float
    head: float
    ratio: float
    low: float
    high: float
    runs: int

    @property
    def is_significant(self) -> bool:
        return self.runs >= MIN_RUNS and not self.low <= 1 <= self.high


def compare_runs(runs: Sequence[PairedRun]) -> Comparison:
    """Summarise one or more runs."""
    base, head, ratios = zip(*runs, strict=True)
    ordered, excluded = sorted(ratios), excluded_per_tail(len(runs))
    return Comparison(median(base), median(head), median(ordered), ordered[excluded], ordered[-1 - excluded], len(runs))


def excluded_per_tail(runs: int) -> int:
    """Return how many of the lowest ratios, and as many of the highest, lie outside the confidence interval."""
    count, tail_outcomes = 0, 0
    while 2 * (tail_outcomes := tail_outcomes + math.comb(runs, count)) <= ALPHA * 2**runs:
        count += 1
    return max(count - 1, 0)
