"""Results into the documentation: targets and plots in summary.md, every row in results.md."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from bench import compare, targets
from bench.bars import draw
from bench.rows import OWN, Document, Row
from bench.runner import LEFT_OUT
from bench.table import HEAD, NUMBERS, cells, markdown_table, replace_results

TARGETS, PLOTS, ROWS = (
    f"<!-- {what}: written by python -m bench --markdown -->" for what in ("targets", "plots", "rows")
)
PLOTTED = {
    "produce": (("produce-100B", "records/s"), ("produce-1KiB", "MB/s"), ("produce-16KiB", "MB/s")),
    "consume": (("consume-100B", "records/s"), ("consume-1KiB", "MB/s"), ("consume-16KiB", "MB/s")),
    "latency": (("paced-produce", "p50"), ("paced-produce", "p99"), ("paced-end-to-end", "p99")),
    "scale": (("partitions", "records/s"), ("connections", "records/s")),
    "cost": (("memory-idle", "MiB"), ("memory-loaded", "MiB"), ("cpu-produce", "us"), ("cpu-consume", "us")),
    "availability": (("start", "ms"), ("outage", "ms")),
}
"""A picture's name, and workload and metric of each of its lines."""


def write_pages(document: Document, docs: Path) -> list[Path]:
    """Returns the files written. Raises `BadResults` when a page has no place for its part, `OSError`."""
    main, results = docs / "summary.md", docs / "results.md"
    pictures = []
    for name, figures in PLOTTED.items():
        if grid := [panels for figure in figures if (panels := _panels(document.rows, *figure))]:
            pictures.append(docs / "images" / f"bench-{name}.svg")
            pictures[-1].write_text(draw(grid))
    standing = markdown_table(targets.HEAD, targets.standing(document.rows), targets.NUMBERS)
    replace_results(main, f"{_about(document)}\n\n{standing}", TARGETS)
    replace_results(main, "\n\n".join(f"![{each.stem}](images/{each.name})" for each in pictures), PLOTS)
    own = [cells(row) for row in document.rows if row.system in OWN]
    parts = (
        _about(document),
        "## Comparison with other systems",
        markdown_table(compare.HEAD, compare.comparison(document.rows), compare.NUMBERS),
        "## FlyQ and machine baselines",
        markdown_table(HEAD, own, NUMBERS),
        "## Skipped cases",
        _left_out(document.machine.get("left_out", ())) or "Nothing.",
    )
    replace_results(results, "\n\n".join(parts), ROWS)
    return [main, results, *pictures]


def _panels(rows: Sequence[Row], workload: str, metric: str) -> list[list[Row]]:
    """One for each number of nodes. Limits would flatten the bars, and of no other system the client's CPU is known."""
    by_nodes: dict[int, list[Row]] = {}
    for row in rows:
        if (row.workload, row.metric) == (workload, metric) and row.system != "limit" and row.client != "client":
            by_nodes.setdefault(row.nodes, []).append(row)
    return list(by_nodes.values())


def _about(document: Document) -> str:
    machine = document.machine
    return (
        f"Measured on {machine['cores']} cores of {machine['cpu']}, {machine['memory_mib']:,} MiB, "
        f"{machine['system']}, {machine['filesystem']}, one fdatasync {machine['fdatasync_ms']} ms; load before the "
        f"run {machine['load_before']}.\n"
        f"Versions: {', '.join(f'{name} {version}' for name, version in document.versions.items())}.\n"
        f"Command: `{document.command}`" + (f", {machine['minutes']} minutes." if "minutes" in machine else ".")
    )


def _left_out(lines: Sequence[str]) -> str:
    """Each reason once."""
    by_reason: dict[str, list[str]] = {}
    for line in lines:
        what, _, reason = line.partition(LEFT_OUT)
        by_reason.setdefault(" ".join(reason.split()), []).append(what)
    return "\n".join(f"- {reason} ({'; '.join(cases)})" for reason, cases in by_reason.items())
