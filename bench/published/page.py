"""The generated parts of the results page, the sizing page and the README. `tools/write_docs.py` writes them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

import msgspec

from bench.headline import report
from bench.headline.plan import Row
from bench.headline.report import cell
from bench.published import plan
from bench.published.chart import draw
from bench.published.comparison import compare
from bench.published.plan import LINES, NEW_ROWS, ROWS, SECTIONS, Line, Section
from bench.published.results import Results
from bench.source_tree import ROOT
from bench.table import markdown_table, text_table

RESULTS_FILE = ROOT / "bench" / "results" / "published.json"
_PAGE = "docs/benchmarks/results.md"
_UNITS = report.UNITS | {"rate": "/s", "kill": " ms", "pause": " ms", "planned": " ms"}


def load(path: Path = RESULTS_FILE) -> Results:
    """Read results for publication. Raises `ValueError` if they are refused."""
    results = msgspec.json.decode(path.read_bytes(), type=Results)
    if reasons := results.refusals(row for row in ROWS if row not in NEW_ROWS or str(row) in results.runs):
        raise ValueError(f"{path.name} cannot be published: {'; '.join(reasons)}")
    return results


def _figure(results: Results, row: Row, metric: str, spread: bool) -> str:
    figure = results.figure(row, metric)
    median = cell(figure.median, _UNITS[metric])
    return f"{median}<br><small>{cell(figure.low)}–{cell(figure.high)}</small>" if spread else median


def _cells(results: Results, line: Line, spread: bool) -> list[str]:
    cells = [_figure(results, row, line.metric, spread) for row in reversed(line.rows)]
    if not line.reference:
        return cells
    comparison = compare(results, line)
    note = "<br><small>ranges overlap</small>" if comparison.overlaps else ""
    return [*cells, comparison.text + note]


def table(section: Section, results: Results) -> str:
    header = ["Workload", "FlyQ", *((section.other, "FlyQ compared") if section.other else ())]
    lines = [line for line in section.lines if results.has(line.rows)]
    return markdown_table(header, [[line.label, *_cells(results, line, True)] for line in lines], {1, 2})


def terminal_table(results: Results, lines: Sequence[Line]) -> str:
    titles = {line: section.title for section in SECTIONS for line in section.lines}
    rows = []
    for line in lines:
        own = _figure(results, line.row, line.metric, False)
        other = _figure(results, line.reference, line.metric, False) if line.reference else ""
        comparison = compare(results, line).text if line.reference else ""
        rows.append([titles.get(line, "Sizing"), line.headline or line.label, own, other, comparison, str(line.row)])
    return text_table(("table", "workload", "FlyQ", "reference", "FlyQ compared", "row"), rows, {2, 3})


def sizing(results: Results) -> str:
    header = ["Clients", f"Flushes of {results.machine['fdatasync_ms']:.2g} ms", "2 ms", "8 ms"]
    rows = []
    for workload in plan.SIZING:
        rates = [_figure(results, line.row, line.metric, False) for line in workload]
        rows.append([workload[0].label, *rates])
    return markdown_table(header, rows, {1, 2, 3})


def _python(results: Results) -> str:
    return f"Python {results.versions['python']} with profile-guided optimization"


def _headline_table(results: Results, title: str, compares_clients: bool) -> str:
    lines = [line for line in LINES if line.headline and line.compares_clients == compares_clients]
    rows = [[line.headline, *_cells(results, line, False)] for line in lines if results.has(line.rows)]
    return markdown_table((title, "FlyQ", "Kafka", "FlyQ compared"), rows, {1, 2})


def headlines(results: Results) -> str:
    brokers = _headline_table(results, "Only the broker differs", compares_clients=False)
    clients = _headline_table(results, "FlyQ's Python client against confluent-kafka", compares_clients=True)
    compiled = compare(results, plan.MANY_PRODUCERS).text
    plain = compare(results, plan.MANY_PRODUCERS_ON_PLAIN_INSTALL).text
    build = (
        f"The measured build is `FLYQ_COMPILE=1 pip install .`, on {_python(results)}.\n"
        f"Without `FLYQ_COMPILE=1`, the row of 100 producers on one broker is {plain} instead of {compiled}."
    )
    return f"{brokers}\n\n{clients}\n\n{build}"


def environment(results: Results) -> str:
    machine, versions = results.machine, results.versions
    others = ", ".join(f"{name} {versions[name.lower()]}" for name in ("Kafka", "Java", "confluent-kafka", "Celery"))
    return (
        f"FlyQ {versions['flyq']} at commit `{versions['commit']}`, with its compiled core, the accelerator and "
        f"uvloop, on {_python(results)}. {others}.\n{machine['cores']} cores of {machine['cpu']}, "
        f"{machine['memory_mib'] / 1024:.0f} GiB of memory, {machine['system'].partition('-')[0]}, and "
        f"{machine['filesystem']} on a disk that flushes in {machine['fdatasync_ms']:.2g} ms."
    )


def _from_file(render: Callable[[Results], str]) -> Callable[[], str]:
    return lambda: render(load())


FILES = {"docs/benchmarks/results.svg": _from_file(draw)}
PARTS = {
    "benchmark headlines": ("README.md", _from_file(headlines)),
    "benchmark environment": (_PAGE, _from_file(environment)),
    **{f"benchmark: {section.title}": (_PAGE, _from_file(partial(table, section))) for section in SECTIONS},
    "benchmark sizing": ("docs/benchmarks/sizing.md", _from_file(sizing)),
}
