"""Measure two versions alternately, and compute a confidence interval for their ratio.

Background load affects both measurements of a turn about equally, so their ratio is more reliable than either one. By
the sign test, the true ratio lies between the n-th lowest and n-th highest of the turns' ratios, except with
probability at most 1/`ERROR`, for any noise distribution. A difference counts only if this interval excludes 1.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Sequence
from typing import NamedTuple

ERROR = 200
"""A comparison has dozens of lines: even of a version with itself, one comparison in six may show a difference."""
FEWEST = math.ceil(math.log2(2 * ERROR))
"""Turns without which nothing can be told from noise."""


class Turn(NamedTuple):
    """A figure of both versions, taken one right after the other, and head by base: not always their quotient, a turn
    may have turns of its own."""

    base: float
    head: float
    ratio: float


class Verdict(NamedTuple):
    """Medians over all turns, and the range in which the ratio lies."""

    base: float
    head: float
    ratio: float
    low: float
    high: float
    turns: int

    @property
    def differs(self) -> bool:
        """Is it outside of the noise?"""
        return self.turns >= FEWEST and not self.low <= 1 <= self.high


def judge(turns: Sequence[Turn]) -> Verdict:
    """What all turns say together; there must be one."""
    base, head, ratios = zip(*turns, strict=True)
    ordered = sorted(ratios)
    left_out = outermost(len(turns))
    median = statistics.median
    return Verdict(median(base), median(head), median(ordered), ordered[left_out], ordered[-1 - left_out], len(turns))


def outermost(turns: int) -> int:
    """How many ratios at either end can be left out, so that the range of the others still holds the true one but for
    one case in `ERROR`."""
    count, outside = 0, 0
    while 2 * ERROR * (outside := outside + math.comb(turns, count)) <= 2**turns:
        count += 1
    return max(count - 1, 0)
