"""Histogram summaries in `describe_broker`."""

from __future__ import annotations

from flyq.broker.monitoring.describe_broker import latency
from flyq.model.messages.broker import LatencyInfo
from flyq.telemetry.cells import HistogramCell


def test_no_measurements() -> None:
    assert latency(HistogramCell((0.001, 0.01))) == LatencyInfo()


def test_quantiles_are_bounds() -> None:
    cell = HistogramCell((0.001, 0.01, 0.1))
    for _ in range(98):
        cell.observe(0.000_5)
    cell.observe(0.05)
    cell.observe(0.05)
    assert latency(cell) == LatencyInfo(100, round((98 * 0.5 + 2 * 50) * 10), 1_000, 100_000)


def test_beyond_the_last_bound() -> None:
    cell = HistogramCell((0.001, 0.01))
    cell.observe(3.0)
    assert latency(cell) == LatencyInfo(1, 3_000_000, 20_000, 20_000)
