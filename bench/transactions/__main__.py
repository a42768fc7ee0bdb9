"""`python -m bench.transactions`: measure the selected rows and print their tables."""

from __future__ import annotations

from collections.abc import Sequence

from bench.headline.command import Suite, exit_with
from bench.headline.plan import Target
from bench.headline.report import Results, details, target_tables
from bench.table import format_number, markdown_table
from bench.transactions.plan import BULK_ACTIONS, SECTIONS, TARGETS
from bench.transactions.runner import measure


def transaction_table(results: Results) -> str:
    """Return the median durations of the rows' transactions, and the total of each kind of event."""
    header = ("Row", "p50, ms", "p99, ms", "Longest, ms", "Elections", "Leader or ISR changes")
    lines = []
    for name, row in results.rows.items():
        cells = [row.median(metric) for metric in ("p50", "p99", "longest")]
        cells += [
            None if row.median(metric) is None else sum(sample[metric] for sample in row.samples)
            for metric in ("elections", "partition_changes")
        ]
        if any(cells):
            lines.append([f"`{name}`", *("" if cell is None else format_number(cell) for cell in cells)])
    return markdown_table(header, lines, range(1, 6))


def tables(results: Results, targets: Sequence[Target]) -> str:
    parts = [target_tables(results, targets, SECTIONS)]
    if any(target.row.action not in BULK_ACTIONS for target in targets):
        parts.append(f"## Duration of a transaction\n\n{transaction_table(results)}")
    return "\n\n".join([*parts, details(results)])


SUITE = Suite(
    "transactions",
    "Compare transactions and handlers on FlyQ and Kafka.",
    lambda full: TARGETS,
    measure,
    tables=tables,
    seconds=3,
)

if __name__ == "__main__":
    exit_with("bench.transactions", [SUITE])
