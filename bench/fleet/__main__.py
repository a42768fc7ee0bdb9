"""`python -m bench.fleet`: measure the selected rows and print their tables."""

from __future__ import annotations

from bench.fleet.plan import SECTIONS, is_idle, make_targets
from bench.fleet.runner import measure
from bench.headline.command import Suite, exit_with
from bench.headline.plan import select
from bench.headline.report import Results, cell, details, target_tables
from bench.table import markdown_table


def memory_table(results: Results) -> str:
    """Return the memory that each idle consumer or partition adds to a broker, at two sizes."""
    header = ("Row", "First step", "KiB each", "Second step", "KiB each", "Broker, MiB", "Connections each")
    lines = []
    for row in filter(is_idle, select(make_targets(full=False), [])):
        small, large = results.median(row, "small_size"), results.median(row, "large_size")
        if small and large:
            first, second, *rest = (
                cell(results.median(row, metric)) for metric in ("small_kib", "large_kib", "memory", "connections")
            )
            lines.append([f"`{row}`", f"0 to {small:,.0f}", first, f"{small:,.0f} to {large:,.0f}", second, *rest])
    return f"### Memory per idle consumer or partition\n\n{markdown_table(header, lines, range(1, 7))}" if lines else ""


SUITE = Suite(
    "fleet",
    "Compare FlyQ with Kafka for many small clients.",
    make_targets,
    measure,
    tables=lambda results, targets: "\n\n".join(
        [details(results), target_tables(results, targets, SECTIONS), memory_table(results)]
    ).strip(),
    seconds=2,
)

if __name__ == "__main__":
    exit_with("bench.fleet", [SUITE])
