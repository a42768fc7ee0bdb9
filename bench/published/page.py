"""The generated parts of the results page and the README. `tools/write_docs.py` writes them."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path

import msgspec

from bench.headline import report
from bench.headline.plan import Row
from bench.headline.report import cell
from bench.published import plan
from bench.published.chart import draw
from bench.published.comparison import compare
from bench.published.plan import LINES, PLAIN_INSTALL, SECTIONS, Line, Section
from bench.published.results import Results
from bench.source_tree import ROOT
from bench.table import markdown_table

RESULTS_FILE = ROOT / "bench" / "results" / "published.json"
_PAGE = "docs/benchmarks/results.md"
_UNITS = report.UNITS | {"rate": "/s", "core_share": "% of a core", "kill": " ms", "pause": " ms", "planned": " ms"}


def load(path: Path = RESULTS_FILE) -> Results:
    """Read results for publication. Raises `ValueError` if they are refused."""
    results = msgspec.json.decode(path.read_bytes(), type=Results)
    if reasons := results.refusals():
        raise ValueError(f"{path.name} cannot be published: {'; '.join(reasons)}")
    return results


def _figure(results: Results, row: Row, metric: str, spread: bool) -> str:
    if not (figure := results.figure(row, metric)):
        return "too few valid runs"
    median = cell(figure.median, _UNITS[metric])
    return f"{median}<br><small>{cell(figure.low)}–{cell(figure.high)}</small>" if spread else median


def _cells(results: Results, line: Line, spread: bool) -> list[str]:
    results = results.source(line)
    if results.runs.keys().isdisjoint(map(str, line.rows)):
        return ["not measured", "not measured", ""] if line.reference else ["not measured"]
    cells = [_figure(results, row, line.metric, spread) for row in reversed(line.rows)]
    if comparison := compare(results, line):
        note = "<br><small>ranges overlap</small>" if comparison.overlaps else ""
        return [*cells, comparison.text + note]
    return [*cells, ""] if line.reference else cells


def table(section: Section, results: Results) -> str:
    header = ["Workload", "FlyQ", *((section.other, "FlyQ compared") if section.other else ())]
    text = markdown_table(header, [[line.label, *_cells(results, line, True)] for line in section.lines], {1, 2})
    if (source := results.source(section.lines[0])) is not results:
        return f"{text}\n\nMeasured separately: {environment(source)}"
    return text


def plain_install(results: Results) -> str:
    if not results.is_compiled:
        return "All figures on this page are for a plain install, whose core is interpreted."
    return f"The same small requests, on brokers whose core is interpreted.\n\n{table(PLAIN_INSTALL, results)}"


def build(results: Results) -> str:
    core, pgo = ("compiled", "with") if results.is_compiled else ("interpreted", "without")
    return f"with its {core} core, on Python {results.versions['python']} {pgo} profile-guided optimization"


def _headline_table(results: Results, title: str, compares_clients: bool) -> str:
    lines = [line for line in LINES if line.headline and line.compares_clients == compares_clients]
    rows = [[line.headline, *_cells(results, line, False)] for line in lines]
    return markdown_table((title, "FlyQ", "Kafka", "FlyQ compared"), rows, {1, 2})


def headlines(results: Results) -> str:
    brokers = _headline_table(results, "Only the broker differs", compares_clients=False)
    clients = _headline_table(results, "FlyQ's Python client against confluent-kafka", compares_clients=True)
    text = f"{brokers}\n\n{clients}\n\nThese figures are for FlyQ {build(results)}."
    compiled = compare(results, plan.MANY_PRODUCERS)
    plain = compare(results, plan.MANY_PRODUCERS_ON_PLAIN_INSTALL)
    if results.is_compiled and compiled and plain:
        text += (
            "\n`FLYQ_COMPILE=1 pip install '.[fast]'` installs that build. Without `FLYQ_COMPILE=1`, the row of 100 "
            f"producers on one broker\nis {plain.text} instead of {compiled.text}."
        )
    return text


def environment(results: Results) -> str:
    machine, versions = results.machine, results.versions
    others = ", ".join(
        f"{name} {versions[name.lower()]}"
        for name in ("Kafka", "Java", "confluent-kafka", "Celery")
        if name.lower() in versions
    )
    return (
        f"FlyQ {versions['flyq']} at commit `{versions['commit']}`, {build(results)}, using the accelerator and "
        f"uvloop. {others}.\n{machine['cores']} cores of {machine['cpu']}, "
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
    f"benchmark: {PLAIN_INSTALL.title}": (_PAGE, _from_file(plain_install)),
}
