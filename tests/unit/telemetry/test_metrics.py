"""Metric values per label set, snapshots, and the Prometheus text format."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

import pytest

from flyq.telemetry import metrics as module
from flyq.telemetry.metrics import Metrics, Snapshot, gauge_snapshot, render


def text_of(metrics: Metrics) -> str:
    return render(metrics.snapshot())[0].decode()


def test_counters_gauges_and_histograms_are_rendered() -> None:
    metrics = Metrics()
    metrics.counter("flyq_a_total", "A", ("x",)).cell("1").value += 2
    metrics.gauge("flyq_b", "B").cell().value = -1.5
    histogram = metrics.histogram("flyq_c_seconds", "C", bounds=(0.1, 1.0)).cell()
    for value in (0.05, 0.1, 0.5, 5.0):
        histogram.observe(value)
    metrics.source(lambda: [gauge_snapshot("flyq_d", "D", [(("t",), 4)], ["topic"])])
    text = text_of(metrics)
    for line in (
        'flyq_a_total{x="1"} 2.0',
        "flyq_b -1.5",
        'flyq_c_seconds_bucket{le="0.1"} 2.0',
        'flyq_c_seconds_bucket{le="1.0"} 3.0',
        'flyq_c_seconds_bucket{le="+Inf"} 4.0',
        "flyq_c_seconds_count 4.0",
        "flyq_c_seconds_sum 5.65",
        'flyq_d{topic="t"} 4.0',
        "# TYPE flyq_a_total counter",
    ):
        assert line in text.splitlines()


def test_a_cell_is_the_same_for_the_same_labels() -> None:
    family = Metrics().counter("a_total", "A", ("x",))
    assert family.cell("1") is family.cell("1")
    family.drop("1")
    assert family.snapshot().samples == []


def test_label_sets_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "MAX_LABEL_SETS", 3)
    family = Metrics().counter("a_total", "A", ("x",))
    histogram = Metrics().histogram("b", "B", ("x",))
    for n in range(100):
        family.cell(str(n)).value += 1
        histogram.cell(str(n)).observe(1)
    samples = dict(family.snapshot().samples)
    assert len(samples) == 4 and samples["other",] == 97
    assert len(histogram.snapshot().samples) == 4


def test_a_name_is_taken_once() -> None:
    metrics = Metrics()
    metrics.counter("a", "A")
    with pytest.raises(ValueError, match="a already exists"):
        metrics.histogram("a", "A")


async def test_a_scrape_yields_to_other_tasks(monkeypatch: pytest.MonkeyPatch) -> None:
    """However many metrics there are, the loop runs whenever a time slice is used up."""
    now = 0.0

    def clock() -> float:
        nonlocal now
        now += module.SLICE_SECONDS / 4
        return now

    monkeypatch.setattr(module, "stopwatch", clock)
    metrics = Metrics()
    turns = 0

    def source() -> Iterator[Snapshot | None]:
        for _ in range(100):
            yield None
        yield gauge_snapshot("a", "A", [((str(n),), n) for n in range(10_000)], ["x"])

    async def other() -> None:
        nonlocal turns
        while True:
            turns += 1
            await asyncio.sleep(0)

    metrics.source(source)
    task = asyncio.create_task(other())
    text = await metrics.text()
    task.cancel()
    assert text.count(b"\n") == 10_002
    assert turns >= 25


async def test_concurrent_scrapes_share_one_collection() -> None:
    metrics, calls = Metrics(), []
    metrics.source(lambda: [calls.append(1)])  # type: ignore[func-returns-value]
    first, second = await asyncio.gather(metrics.text(), metrics.text())
    assert first is second and calls == [1]
    await metrics.text()
    assert calls == [1, 1]
