"""Partition metrics as time series, per partition or aggregated per topic."""

from __future__ import annotations

from flyq.broker.monitoring.series import Series


def reported(name: str, by_topic: bool, *rows: tuple[tuple[str, ...], float]) -> dict[tuple[str, ...], float]:
    series = Series(name, by_topic)
    for labels, number in rows:
        series.add(labels, number)
    return dict(series.snapshot().samples)


def test_partitions_have_their_own_series() -> None:
    rows = (("orders", "0"), 3), (("orders", "1"), 4)
    assert reported("flyq_partition_log_size_bytes", False, *rows) == dict(rows)


def test_topics_have_the_sum_or_the_largest() -> None:
    rows = (("orders", "0", "2"), 3), (("orders", "1", "3"), 4), (("clicks", "0", "2"), 1)
    assert reported("flyq_follower_lag_records", True, *rows) == {("orders", "", ""): 7, ("clicks", "", ""): 1}
    assert reported("flyq_follower_lag_seconds", True, *rows) == {("orders", "", ""): 4, ("clicks", "", ""): 1}
