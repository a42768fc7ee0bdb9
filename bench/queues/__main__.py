"""`python -m bench.queues`: measure the selected rows and print their tables."""

from __future__ import annotations

from bench.headline.command import Suite, exit_with
from bench.headline.report import Results, details, target_tables
from bench.queues.plan import SECTIONS, TARGETS
from bench.queues.runner import measure


def tables(results: Results) -> str:
    return f"{target_tables(results, TARGETS, SECTIONS)}\n\n{details(results)}"


SUITE = Suite(
    "queues",
    "Compare work queues on FlyQ, Celery and Kafka.",
    lambda full: TARGETS,
    measure,
    tables=lambda results, targets: tables(results),
    seconds=2,
)

if __name__ == "__main__":
    exit_with("bench.queues", [SUITE])
