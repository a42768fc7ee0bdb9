"""The soak test's results: a machine-readable file, a summary line and the verdict."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import msgspec

from bench.soak.growth import Series, Trend
from bench.soak.load import FullLoad

RESULTS_FILE = Path(__file__).parents[2] / "build" / "soak.json"


class RecordCounts(msgspec.Struct):
    """Totals over both readers and the latency probe."""

    acknowledged: int = 0
    lost: int = 0
    duplicated: int = 0
    errors: int = 0
    """Failed records, plus client events that indicate loss or duplication."""
    offset_mismatch: int = 0
    """The difference of the end offsets, and of the committed offsets, from the acknowledged count."""

    @property
    def is_valid(self) -> bool:
        """Whether every acknowledged record was read once and in order, without errors."""
        return self.acknowledged > 0 and not (self.lost or self.duplicated or self.errors or self.offset_mismatch)


class Results(msgspec.Struct):
    """The contents of the results file."""

    machine: dict[str, Any]
    versions: dict[str, str]
    command: str
    planned_minutes: float
    full: FullLoad = msgspec.field(default_factory=lambda: FullLoad(0.0, 0.0))
    rate: float = 0.0
    """The target rate after the full-load measurement, in records per second."""
    minutes: float = 0.0
    complete: bool = False
    """Whether the run lasted as planned and the final record counts were collected."""
    records: RecordCounts = msgspec.field(default_factory=RecordCounts)
    retries: int = 0
    """Client retries and reconnects."""
    leader_changes: int = 0
    isr_shrinks: int = 0
    paused_seconds: float = 0.0
    """Time that writers waited for readers, summed over the partitions."""
    disk_limit_mib: float = 0.0
    """The disk usage that retention allows, over all brokers."""
    trends: list[Trend] = []
    warnings: list[str] = []
    """Client errors, sampling errors and the warnings that brokers logged."""
    series: Series = {}

    def failures(self) -> list[str]:
        """Return the reasons why the test failed, or an empty list if it passed."""
        failures = [] if self.complete else ["the run did not complete"]
        if not self.records.is_valid:
            failures.append(f"the record check failed: {self.records}")
        for trend in self.trends:
            if not trend.is_within_limit:
                increase = f"from {trend.early:,.4g} to {trend.late:,.4g} {trend.unit}".rstrip()
                failures.append(f"{trend.name} rose {increase}; the limit is {trend.limit:,.4g}")
        if self.isr_shrinks:
            failures.append(f"the ISR shrank {self.isr_shrinks} times")
        if (disk := self.highest("disk")) > self.disk_limit_mib:
            failures.append(f"disk usage reached {disk:,.0f} MiB; retention allows {self.disk_limit_mib:,.0f} MiB")
        return failures

    def highest(self, name: str) -> float:
        """Return the maximum of a series after the warm-up."""
        return max((trend.highest for trend in self.trends if trend.name == name), default=0.0)

    def largest_increase(self, kind: str) -> Trend | None:
        """Return the trend of this kind for the broker where it increased most."""
        trends = [trend for trend in self.trends if trend.name.startswith(f"{kind} broker")]
        return max(trends, key=lambda trend: trend.late - trend.early, default=None)

    def summary(self) -> str:
        records = self.records
        parts = [f"{self.minutes:.0f} min", f"{records.acknowledged:,} records", f"{records.lost} lost",
                 f"{records.duplicated} duplicated"]  # fmt: skip
        if memory := self.largest_increase("in use"):
            parts.append(f"memory {memory.per_hour:+.1f} MiB/h")
        if descriptors := self.largest_increase("descriptors"):
            parts.append(f"descriptors {descriptors.late - descriptors.early:+.0f}")
        parts += [
            f"p99 first {trend.early:.1f} ms last {trend.late:.1f} ms"
            for trend in self.trends
            if trend.name == "acknowledged p99"
        ]
        return "soak: " + ", ".join(parts)

    def write(self, path: Path) -> None:
        """Replace the file atomically, because it may be read during the run."""
        path.parent.mkdir(parents=True, exist_ok=True)
        temporary = path.with_suffix(".new")
        text = msgspec.json.format(msgspec.json.encode(self), indent=1)
        temporary.write_bytes(re.sub(rb"\n +(?=[-\d])", b" ", text) + b"\n")  # put each series on one line
        temporary.replace(path)
