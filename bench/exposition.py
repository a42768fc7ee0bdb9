"""Compare the CPU time of FlyQ's and prometheus-client's exposition: `python -m bench.exposition`."""

from __future__ import annotations

import statistics
import time
from collections.abc import Iterable, Iterator

from prometheus_client import Metric, generate_latest

from flyq.telemetry.catalogue import METRICS
from flyq.telemetry.exposition import Snapshot, render_chunks
from flyq.telemetry.metrics import metric_snapshot

PARTITIONS = 1_000
ROUNDS = 15


class FamilyCollector:
    """A custom collector, the cheapest way to give existing values to prometheus-client."""

    def __init__(self, snapshot: Snapshot) -> None:
        self._snapshot = snapshot

    def collect(self) -> Iterator[Metric]:
        name, text, kind, labels, samples = self._snapshot
        family = Metric(name.removesuffix("_total"), text, kind)
        for values, number in samples:
            family.add_sample(name, dict(zip(labels, values, strict=True)), number)
        yield family


def library_pieces(snapshots: Iterable[Snapshot]) -> Iterator[bytes]:
    """Render one family at a time, so that the event loop could run in between."""
    return (generate_latest(FamilyCollector(snapshot)) for snapshot in snapshots)


def step_ms(steps: Iterable[object]) -> list[float]:
    """Return the CPU time of each step."""
    times, last = [], time.thread_time()
    for _ in steps:
        now = time.thread_time()
        times.append((now - last) * 1000)
        last = now
    return times


def main() -> None:
    """Render one series per partition of every per-partition metric."""
    snapshots = [
        metric_snapshot(
            name, [(tuple(str(n) if x == "partition" else x for x in metric.labels), n) for n in range(PARTITIONS)]
        )
        for name, metric in METRICS.items()
        if "partition" in metric.labels
    ]
    print(f"{len(snapshots) * PARTITIONS:,} series, median of {ROUNDS} rounds")
    for name, render in (("FlyQ", render_chunks), ("prometheus-client", library_pieces)):
        rounds = [step_ms(render(snapshots)) for _ in range(ROUNDS)]
        total = statistics.median(sum(times) for times in rounds)
        longest = statistics.median(max(times) for times in rounds)
        print(f"{name}: {total:.0f} ms in total, longest step {longest:.1f} ms")


if __name__ == "__main__":
    main()
