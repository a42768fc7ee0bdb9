"""Compute recent rates and quantiles from the difference between two metric snapshots."""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Sequence
from typing import Any, NamedTuple

from flyq.model.messages.history import SampleInfo
from flyq.telemetry.cells import HistogramCell
from flyq.telemetry.metrics import Metrics

Histogram = tuple[Sequence[float], Sequence[int]]
"""Bucket upper bounds in seconds, and bucket counts. The last count is for values above every bound."""
_EMPTY_HISTOGRAM: Histogram = ((), (0,))
RECENT_SECONDS = 30.0


class RecentHistogram:
    """The values that a histogram has observed in the last `RECENT_SECONDS`. Call `tick` regularly."""

    def __init__(self, cell: HistogramCell) -> None:
        self._cell = cell
        self._earlier = deque([(float("-inf"), [0] * len(cell.counts), 0.0)])

    def tick(self, now: float) -> None:
        self._earlier.append((now, list(self._cell.counts), self._cell.total))
        while now - self._earlier[1][0] >= RECENT_SECONDS:
            self._earlier.popleft()

    def read(self) -> HistogramCell:
        _, counts, total = self._earlier[0]
        recent = HistogramCell(self._cell.bounds)
        recent.counts = [now - before for now, before in zip(self._cell.counts, counts, strict=True)]
        recent.total = self._cell.total - total
        return recent


class Totals(NamedTuple):
    """Counters and latency histograms, accumulated since the broker started."""

    received_bytes: float = 0
    received_records: float = 0
    sent_bytes: float = 0
    requests: float = 0
    errors: float = 0
    produce: Histogram = _EMPTY_HISTOGRAM
    fsync: Histogram = _EMPTY_HISTOGRAM
    loop_lag: Histogram = _EMPTY_HISTOGRAM


def read_totals(metrics: Metrics) -> Totals:
    """Read the counters. This runs on the event loop, and takes a few microseconds per hundred topics."""
    requests = _samples(metrics, "flyq_requests_total")
    received_bytes, sent_bytes = client_bytes(metrics)
    return Totals(
        received_bytes=received_bytes,
        received_records=_sum(metrics, "flyq_topic_received_records_total"),
        sent_bytes=sent_bytes,
        requests=sum(value for _, value in requests),
        errors=sum(value for labels, value in requests if labels[-1] != "0"),  # the last label is the error code
        produce=_histogram(metrics, "flyq_request_duration_seconds", ("produce", "total")),
        fsync=_histogram(metrics, "flyq_log_fsync_duration_seconds", ()),
        loop_lag=_histogram(metrics, "flyq_event_loop_lag_seconds", ()),
    )


def client_bytes(metrics: Metrics) -> tuple[float, float]:
    """Return the bytes that clients have produced to and fetched from the existing topics."""
    return _sum(metrics, "flyq_topic_received_bytes_total"), _sum(metrics, "flyq_topic_sent_bytes_total")


def sample(before: Totals, now: Totals, at_ms: int, took_ms: int, leader_changes: int) -> SampleInfo:
    """Return the difference of two totals. Deleting a topic drops its counters, so a negative difference becomes 0."""
    return SampleInfo(
        at_ms=at_ms,
        took_ms=took_ms,
        received_bytes=_increase(before.received_bytes, now.received_bytes),
        received_records=_increase(before.received_records, now.received_records),
        sent_bytes=_increase(before.sent_bytes, now.sent_bytes),
        requests=_increase(before.requests, now.requests),
        errors=_increase(before.errors, now.errors),
        produce_p99_us=quantile_us(before.produce, now.produce),
        fsync_p99_us=quantile_us(before.fsync, now.fsync),
        loop_lag_p99_us=quantile_us(before.loop_lag, now.loop_lag),
        leader_changes=leader_changes,
    )


def quantile_us(before: Histogram, now: Histogram, quantile: float = 0.99) -> int:
    """Return a quantile, in microseconds, of the values observed between two histograms, or -1 if there were none.

    It is interpolated linearly within its bucket. Values above the last bound count as twice that bound.
    """
    bounds, counts = now
    earlier = before[1] if len(before[1]) == len(counts) else (0,) * len(counts)
    new = [after - old for after, old in zip(counts, earlier, strict=True)]
    total = sum(new)
    if total <= 0 or not bounds:
        return -1
    rank, cumulative, low = quantile * total, 0, 0.0
    for bound, count in zip(bounds, new, strict=False):
        if count and cumulative + count >= rank:
            return round((low + (bound - low) * (rank - cumulative) / count) * 1e6)
        cumulative += count
        low = bound
    return round(bounds[-1] * 2e6)


def _increase(before: float, now: float) -> int:
    return max(0, round(now - before))


def _samples(metrics: Metrics, name: str) -> Collection[tuple[tuple[str, ...], Any]]:
    found = metrics.read(name)
    return [] if found is None else found.samples


def _sum(metrics: Metrics, name: str) -> float:
    return float(sum(value for _, value in _samples(metrics, name)))


def _histogram(metrics: Metrics, name: str, labels: tuple[str, ...]) -> Histogram:
    for found, (bounds, counts, _) in _samples(metrics, name):
        if found == labels:
            return bounds, counts
    return _EMPTY_HISTOGRAM
