"""Write the soak test's verdict, plots and compared figures to docs/benchmarks/soak.md."""

from __future__ import annotations

from pathlib import Path

from bench.soak.judge import Judged
from bench.soak.plot import Panel, draw
from bench.soak.results import Results
from bench.table import markdown_table, number, replace_results

DOCS = Path(__file__).parents[2] / "docs" / "benchmarks"
BEGIN = "<!-- results of the soak: written by python -m bench.soak --markdown -->"
HEAD = ("", "unit", "second sixth", "last sixth", "highest", "limit")
_LEFT_OUT = ("threads", "cpu")
"""In the file, and not in the table."""
_PANELS = {
    "Memory in use, MiB": "in use",
    "Memory resident, MiB": "resident",
    "Open files and sockets": "descriptors",
    "Threads": "threads",
    "Produce latency, ms": "acknowledged",
    "End-to-end latency, ms": "received",
    "Lag, seconds": "replica lag|reader lag|commit lag",
    "Disk usage, MiB, all brokers": "disk",
    "Throughput, records/s": "written",
    "CPU, cores": "cpu",
}


def write_page(results: Results, docs: Path = DOCS) -> None:
    """Replace the picture and the section."""
    (docs / "images" / "soak.svg").write_text(picture(results))
    replace_results(docs / "soak.md", section(results), BEGIN)


def picture(results: Results) -> str:
    """All curves."""
    panels = []
    for title, kinds in _PANELS.items():
        curves = {
            _short(name, kinds): values
            for name, values in results.curves.items()
            if name.startswith(tuple(kinds.split("|")))
        }
        panels.append(Panel(title, curves, results.disk_allowed if kinds == "disk" else 0.0))
    return draw(panels, results.curves["minutes"], results.minutes)


def _short(name: str, kinds: str) -> str:
    """Without what the panel's title says already."""
    return name if "|" in kinds else name.removeprefix(kinds).strip() or "all"


def section(results: Results) -> str:
    """What stands between the markers."""
    table = [_cells(row) for row in results.judged if not row.name.startswith(_LEFT_OUT)]
    parts = [
        f"`{results.line()}`",
        verdict(results),
        "![Memory, open files, latency, lag, disk, throughput and CPU over the run](images/soak.svg)",
        "Grey bands mark the compared periods. The dashed line is the disk usage limit.",
        markdown_table(HEAD, table, {2, 3, 4, 5}),
        conditions(results),
    ]
    return "\n\n".join(parts)


def verdict(results: Results) -> str:
    """What was asked of the cluster, and what came of it."""
    account, faults = results.account, results.faults()
    passed = f"**Not passed**: {'; '.join(faults)}." if faults else "**Passed**: all checks are within their limits."
    return (
        f"Full load was {results.full.rate:,.0f} records of 1 KiB per second, with the client using "
        f"{results.full.cpu:.2f} of a core; half load is {results.rate:,.0f}. Of "
        f"{account.acknowledged:,} acknowledged records, {account.lost:,} were lost and {account.doubled:,} duplicated "
        f"or reordered. Errors: {account.errors}. Client retries and reconnects: {results.retries}. Leader "
        f"changes: {results.leader_changes}. Time paused for consumers: {results.held_seconds:.0f} s. "
        f"ISR shrinks: {results.isr_shrinks}. "
        f"{passed}"
    )


def conditions(results: Results) -> str:
    """Of which machine and program this is."""
    machine, versions = results.machine, results.versions
    return (
        f"Measured on {machine['cores']} cores of {machine['cpu']}, {machine['memory_mib']:,} MiB, "
        f"{machine['system']}, {machine['filesystem']}, one fdatasync {machine['fdatasync_ms']} ms; load before "
        f"the run {machine['load_before']}. FlyQ {versions['flyq']}, commit {versions['commit']}, Python "
        f"{versions['python']}. Command: `{results.command}`."
    )


def _cells(row: Judged) -> tuple[str, ...]:
    allowed = "" if row.allowed is None else number(row.allowed)
    return row.name, row.unit, number(row.early), number(row.late), number(row.highest), allowed
