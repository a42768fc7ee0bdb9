"""`python -m bench.fleet`: measure, save the results and update docs/benchmarks/fleet.md."""

from __future__ import annotations

from bench.fleet.plan import SECTIONS, make_targets
from bench.fleet.runner import measure
from bench.headline.command import Suite, exit_with
from bench.headline.report import target_tables

SUITE = Suite(
    "fleet",
    "Compare FlyQ with Kafka for many small clients.",
    make_targets,
    measure,
    tables=lambda results, targets: target_tables(results, targets, SECTIONS),
    write_pages=lambda results, docs: None,
    seconds=2,
)

if __name__ == "__main__":
    exit_with("bench.fleet", [SUITE])
