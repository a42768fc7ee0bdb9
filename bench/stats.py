"""Summary statistics of raw measurements."""

from __future__ import annotations

import math
from collections.abc import Sequence


def percentile(ordered: Sequence[float], fraction: float) -> float:
    """Return the nearest-rank percentile of sorted values."""
    return ordered[max(math.ceil(len(ordered) * fraction), 1) - 1]


def latency_ms(seconds: Sequence[float]) -> dict[str, float]:
    """Return p50, p99 and p99.9 in milliseconds."""
    ordered = sorted(seconds)
    fractions = {"p50": 0.5, "p99": 0.99, "p99.9": 0.999}
    return {metric: percentile(ordered, fraction) * 1000 for metric, fraction in fractions.items()}
