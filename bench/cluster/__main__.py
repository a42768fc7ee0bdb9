"""`python -m bench.cluster`: measure the selected rows and print their tables."""

from __future__ import annotations

from bench.cluster.plan import SECTIONS, TARGETS
from bench.cluster.runner import measure
from bench.headline.command import Suite, exit_with
from bench.headline.report import details, target_tables

SUITE = Suite(
    "cluster",
    "Measure three FlyQ brokers, and compare them with another version.",
    lambda full: TARGETS,
    measure,
    tables=lambda results, targets: f"{details(results)}\n\n{target_tables(results, targets, SECTIONS)}",
    seconds=3,
)

if __name__ == "__main__":
    exit_with("bench.cluster", [SUITE])
