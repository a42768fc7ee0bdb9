"""`python -m bench.compaction`: measure the selected rows and print their tables."""

from __future__ import annotations

from bench.compaction.plan import SECTIONS, TARGETS
from bench.compaction.runner import measure
from bench.headline.command import Suite, exit_with
from bench.headline.report import target_tables

SUITE = Suite(
    "compaction",
    "Compare compaction on FlyQ and Kafka.",
    lambda full: TARGETS,
    measure,
    tables=lambda results, targets: target_tables(results, TARGETS, SECTIONS),
    seconds=300,
)

if __name__ == "__main__":
    exit_with("bench.compaction", [SUITE])
