"""Summary statistics of raw measurements."""

from __future__ import annotations

from collections.abc import Sequence

from bench.rows import Figure


def percentile(ordered: Sequence[float], share: float) -> float:
    """The smallest value that at least `share` of all do not exceed (nearest rank)."""
    rank = -(-len(ordered) * share // 1)
    return ordered[max(int(rank), 1) - 1]


def latency(seconds: Sequence[float]) -> list[Figure]:
    """p50, p99 and p99.9 in ms."""
    ordered = sorted(seconds)
    shares = {"p50": 0.5, "p99": 0.99, "p99.9": 0.999}
    return [Figure(metric, percentile(ordered, share) * 1000) for metric, share in shares.items()]


def throughput(records: int, value_size: int, seconds: float) -> list[Figure]:
    """Records and megabytes (10^6 bytes) of values per second."""
    return [Figure("records/s", records / seconds), Figure("MB/s", records * value_size / seconds / 1e6)]
