"""The results file of a suite, and its tables for the terminal."""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec

from bench.headline.meter import Sample
from bench.headline.plan import SECTIONS, Row, Target
from bench.table import format_number, markdown_table

WARM_COMPILING = 0.1
"""The share of its CPU time that a warm JVM may spend compiling."""
UNITS = {
    "rate": "",
    "p50": " ms",
    "p99": " ms",
    "memory": " MiB",
    "seconds": " s",
    "cpu": " µs",
    "broker_cpu": " µs",
    "core_share": "%",
    "flushes": "",
    "pushes": "",
    "acks": "",
}


class Session(msgspec.Struct):
    """One invocation of the benchmark."""

    command: str
    machine: dict[str, Any]
    versions: dict[str, str]
    minutes: float = 0.0


class RowResult(msgspec.Struct):
    """A row's runs, all from one session."""

    session: int
    samples: list[Sample] = []
    errors: list[str] = []

    def median(self, metric: str) -> float | None:
        values = [sample[metric] for sample in self.samples if metric in sample]
        return statistics.median(values) if values else None


class Results(msgspec.Struct):
    """The contents of the results file."""

    sessions: list[Session] = []
    rows: dict[str, RowResult] = {}

    def add(self, row: Row, outcome: Sample | str) -> None:
        """Add a sample or an error to the current session, replacing the row's runs from earlier sessions."""
        name, session = str(row), len(self.sessions)
        if name not in self.rows or self.rows[name].session != session:
            self.rows[name] = RowResult(session)
            self._drop_unused_sessions()
        if isinstance(outcome, str):
            self.rows[name].errors.append(outcome)
        else:
            self.rows[name].samples.append({metric: round(value, 3) for metric, value in outcome.items()})

    def _drop_unused_sessions(self) -> None:
        used = {result.session for result in self.rows.values()}
        unused = [number for number in range(1, len(self.sessions) + 1) if number not in used]
        self.sessions = [session for number, session in enumerate(self.sessions, 1) if number in used]
        for result in self.rows.values():
            result.session -= sum(number < result.session for number in unused)

    def median(self, row: Row, metric: str) -> float | None:
        return self.rows[str(row)].median(metric) if str(row) in self.rows else None

    def save(self, path: Path) -> None:
        save_json(self, path)


def save_json(value: object, path: Path) -> None:
    """Replace a file atomically, so that an interrupted benchmark keeps its earlier runs."""
    path.parent.mkdir(parents=True, exist_ok=True)
    temporary = path.with_suffix(".tmp")
    temporary.write_bytes(msgspec.json.format(msgspec.json.encode(value), indent=1) + b"\n")
    temporary.replace(path)


def cell(value: float | None, unit: str = "") -> str:
    return "" if value is None else format_number(float(f"{value:.3g}")) + unit


def target_line(results: Results, target: Target) -> list[str]:
    """Return a target's label, setup, values, run counts, ratio, bound and verdict."""
    higher_is_better, unit = target.metric == "rate", UNITS[target.metric]
    flyq_value = results.median(target.row, target.metric)
    if isinstance(target.reference, Row):
        reference = results.median(target.reference, target.metric) or None  # 0 gives no ratio
    else:
        reference = target.reference
    bound = "" if target.bound is None else f"{'≥' if higher_is_better else '≤'} {target.bound:g}"
    measured = [results.rows[str(row)] for row in target.rows if str(row) in results.rows]
    run_counts = " / ".join(str(len(row.samples)) for row in measured)
    cells = [target.label, str(target.row.setup), cell(flyq_value, unit), cell(reference, unit), run_counts]
    if flyq_value is None or reference is None:
        return [*cells, "", bound, "not measured"]
    ratio, notes = flyq_value / reference, []
    if target.bound is not None:
        notes.append("met" if (ratio >= target.bound if higher_is_better else ratio <= target.bound) else "**missed**")
    if len({row.session for row in measured}) > 1:
        notes.append("separate sessions")
    if any((row.median("compiling") or 0) > WARM_COMPILING for row in measured):
        notes.append("JVM not warm")
    if any(row.errors for row in measured):
        notes.append("incomplete")
    return [*cells, f"{ratio:.2f}", bound, ", ".join(notes)]


def target_tables(results: Results, targets: Sequence[Target], sections: Sequence[str] = SECTIONS) -> str:
    """Return one Markdown table per section."""
    header = ("Measurement", "Setup", "FlyQ", "Reference", "Runs", "Ratio", "Target", "Result")
    parts = []
    for section in sections:
        if lines := [target_line(results, target) for target in targets if target.section == section]:
            parts += [f"### {section}", markdown_table(header, lines, {2, 3, 4, 5, 6})]
    return "\n\n".join(parts)


def details(results: Results) -> str:
    """Return each row's spread and CPU cost, and the failed runs, as Markdown."""
    header = ("Row", "Session", "Runs", "Spread", "Client CPU, µs/record", "Broker CPU, µs/record")
    lines, failures = [], []
    for name, row in sorted(results.rows.items()):
        values = [sample.get("rate") or sample.get("p50") or sample["seconds"] for sample in row.samples]
        spread = f"{(max(values) - min(values)) / statistics.median(values):.0%}" if len(values) > 1 else ""
        costs = [cell(row.median(metric)) for metric in ("client_cpu", "broker_cpu")]
        lines.append([f"`{name}`", str(row.session), str(len(values)), spread, *costs])
        failures += [f"- `{name}` failed: {error}" for error in row.errors]
    return "\n".join([markdown_table(header, lines, {1, 2, 3, 4, 5}), "", *failures]).strip()
