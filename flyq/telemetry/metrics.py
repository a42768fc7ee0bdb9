"""Counters, gauges and histograms that take about 100 ns to update. They must be fast: each request updates several.

A `Family` is one metric, with one `Cell` per label set. A scrape runs on the event loop and yields often, so that it
does not delay requests.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import TypeAlias

from flyq.host.clock import stopwatch
from flyq.telemetry.catalogue import COUNTER, GAUGE, HISTOGRAM, METRICS
from flyq.telemetry.cells import Cell, HistogramCell
from flyq.telemetry.exposition import Snapshot, render, render_chunks

__all__ = ["Metrics", "Snapshot", "gauge_snapshot", "metric_snapshot", "render", "single_snapshot"]

LATENCY_BOUNDS = (
    0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0,
)  # fmt: skip
"""Bucket upper bounds in seconds, covering requests served from memory up to those that wait for a failing disk."""

MAX_LABEL_SETS = 20_000
"""The most label sets per family. Further ones count as "other", so client-chosen labels cannot exhaust memory."""

PREPARE_SECONDS = 2.0
"""The longest that a scrape waits for the callbacks that were registered with `Metrics.before_scrape`."""

SLICE_SECONDS = 0.001
"""A scrape yields to the event loop after about this long."""


class Family:
    """Cells of one metric by label values. `kind` is `counter` or `gauge`."""

    def __init__(self, name: str, text: str, kind: str, labels: Sequence[str] = ()) -> None:
        self.name, self.help, self.kind, self.labels = name, text, kind, tuple(labels)
        self._cells: dict[tuple[str, ...], Cell] = {}

    def cell(self, *values: str) -> Cell:
        """Return the cell for these label values. Callers should cache it: a lookup costs more than an update."""
        cell = self._cells.get(values)
        if cell is None:
            if len(self._cells) >= MAX_LABEL_SETS:
                values = ("other",) * len(self.labels)
            cell = self._cells.setdefault(values, Cell())
        return cell

    def drop(self, *values: str) -> None:
        """Remove a label set, for example that of a deleted topic."""
        self._cells.pop(values, None)

    def snapshot(self) -> Snapshot:
        return Snapshot(self.name, self.help, self.kind, self.labels, [(k, c.value) for k, c in self._cells.items()])


class Histogram:
    """Cells of one histogram by label values."""

    def __init__(
        self, name: str, text: str, labels: Sequence[str] = (), bounds: Sequence[float] = LATENCY_BOUNDS
    ) -> None:
        self.name, self.help, self.labels, self.bounds = name, text, tuple(labels), tuple(bounds)
        self._cells: dict[tuple[str, ...], HistogramCell] = {}

    def cell(self, *values: str) -> HistogramCell:
        """Return the cell for these label values. Callers should cache it: a lookup costs more than an update."""
        cell = self._cells.get(values)
        if cell is None:
            if len(self._cells) >= MAX_LABEL_SETS:
                values = ("other",) * len(self.labels)
            cell = self._cells.setdefault(values, HistogramCell(self.bounds))
        return cell

    def snapshot(self) -> Snapshot:
        samples = [(k, (self.bounds, tuple(c.counts), c.total)) for k, c in self._cells.items()]
        return Snapshot(self.name, self.help, HISTOGRAM, self.labels, samples)


Source: TypeAlias = Callable[[], Iterable[Snapshot | None]]
"""Yields snapshots, or None to let the event loop run. Other tasks may change the state at any yield."""


class Metrics:
    """A broker's metric registry.

    Values that the broker already tracks (offsets, sizes, states) are not duplicated in cells. A `source` reports them
    at each scrape.
    """

    def __init__(self) -> None:
        self._families: dict[str, Family | Histogram] = {}
        self._sources: list[Source] = []
        self._preparations: list[Callable[[], Awaitable[None]]] = []
        self._scrape_task: asyncio.Task[bytes] | None = None

    def counter(self, name: str, text: str, labels: Sequence[str] = ()) -> Family:
        """Register a counter, whose name should end in `_total`."""
        return self._add(Family(name, text, COUNTER, labels))

    def gauge(self, name: str, text: str, labels: Sequence[str] = ()) -> Family:
        return self._add(Family(name, text, GAUGE, labels))

    def histogram(
        self, name: str, text: str, labels: Sequence[str] = (), bounds: Sequence[float] = LATENCY_BOUNDS
    ) -> Histogram:
        histogram = Histogram(name, text, labels, bounds)
        self._check_name_unused(name)
        self._families[name] = histogram
        return histogram

    def source(self, source: Source) -> None:
        """Call `source` on the event loop at every scrape. It must never raise."""
        self._sources.append(source)

    def before_scrape(self, prepare: Callable[[], Awaitable[None]]) -> None:
        """Await `prepare` before every scrape, for values that must be fetched asynchronously."""
        self._preparations.append(prepare)

    async def prepare(self) -> None:
        """Await the `before_scrape` callbacks. After `PREPARE_SECONDS`, give up and keep the previous values."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(PREPARE_SECONDS):
                for prepare in self._preparations:
                    await prepare()

    def snapshot(self) -> list[Snapshot]:
        """Return all current values. Call it on the event loop, where they are updated."""
        snapshots = [family.snapshot() for family in self._families.values()]
        for source in self._sources:
            snapshots.extend(snapshot for snapshot in source() if snapshot is not None)
        return snapshots

    async def text(self) -> bytes:
        """Return all metrics in the Prometheus text format. Concurrent callers share one scrape."""
        if self._scrape_task is None or self._scrape_task.done():
            self._scrape_task = asyncio.get_running_loop().create_task(self._scrape())
            self._scrape_task.add_done_callback(self._forget_scrape)
        return await asyncio.shield(self._scrape_task)

    def _forget_scrape(self, task: asyncio.Task[bytes]) -> None:
        if self._scrape_task is task:  # its result can take megabytes
            self._scrape_task = None

    async def _scrape(self) -> bytes:
        await self.prepare()
        snapshots: list[Snapshot] = []
        until = stopwatch() + SLICE_SECONDS
        for source in (self._family_snapshots, *self._sources):
            for snapshot in source():
                if snapshot is not None:
                    snapshots.append(snapshot)
                if stopwatch() > until:
                    await asyncio.sleep(0)
                    until = stopwatch() + SLICE_SECONDS
        parts = []
        for chunk in render_chunks(snapshots):
            parts.append(chunk)
            if stopwatch() > until:
                await asyncio.sleep(0)
                until = stopwatch() + SLICE_SECONDS
        return "".join(parts).encode()

    def _family_snapshots(self) -> Iterable[Snapshot]:
        return [family.snapshot() for family in self._families.values()]

    def read(self, name: str) -> Snapshot | None:
        """Return the snapshot of one registered family, or None if there is none. Sources are not consulted."""
        family = self._families.get(name)
        return None if family is None else family.snapshot()

    def _add(self, family: Family) -> Family:
        self._check_name_unused(family.name)
        self._families[family.name] = family
        return family

    def _check_name_unused(self, name: str) -> None:
        if name in self._families:
            raise ValueError(f"metric {name} already exists")


def gauge_snapshot(
    name: str, text: str, samples: Iterable[tuple[tuple[str, ...], float]], labels: Sequence[str] = ()
) -> Snapshot:
    """Build a gauge snapshot from (label values, number) pairs, for a `Source` to yield."""
    return Snapshot(name, text, GAUGE, tuple(labels), list(samples))


def metric_snapshot(name: str, samples: Iterable[tuple[tuple[str, ...], float]]) -> Snapshot:
    """Build a snapshot of the metric `METRICS[name]` from (label values, number) pairs, for a `Source` to yield."""
    metric = METRICS[name]
    return Snapshot(name, metric.meaning, metric.kind, metric.labels, list(samples))


def single_snapshot(name: str, number: float) -> Snapshot:
    """Like `metric_snapshot`, for a metric without labels."""
    return metric_snapshot(name, [((), number)])
